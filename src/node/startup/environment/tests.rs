#![allow(clippy::unwrap_used, clippy::panic)]

mod storage;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use super::*;
use crate::key::{Key, Keyring};
use crate::node::Seeds;
use crate::node::startup::config::{Config, host_name};
use crate::store::MemoryStore;

const SECRET: &str = "c2hlZXAgc2hlZXAgc2hlZXA=";
const OTHER_SECRET: &str = "another secret of some length";
const URL: &str = "postgres://shop:hunter2@db/shop";

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// The last value of a name counts.
fn builder(pairs: Pairs<'_>) -> NodeBuilder {
    let lookup = |name: &str| Some(pairs.iter().rfind(|(it, _)| *it == name)?.1.into());
    from_variables("sheep".into(), Variables(&lookup))
}

/// A node of a cluster on several hosts.
fn member(pairs: Pairs<'_>) -> NodeBuilder {
    builder(&[&[(LISTEN, "10.0.0.7:7000"), (KEY, SECRET), (SEEDS, "peers")], pairs].concat())
}

fn config(mut builder: NodeBuilder) -> Config {
    builder.0.apply_environment().unwrap();
    builder.0.check().unwrap()
}

/// The variable that the node's error names.
fn blamed(builder: NodeBuilder) -> &'static str {
    let error = builder.explain().unwrap_err();
    let StartError::Variable { name, .. } = &error else { panic!("{error}") };
    assert!(error.to_string().starts_with(name));
    name
}

#[test]
fn without_values_the_node_is_alone_and_stops_at_once() {
    for empty in ["", " ", "\r\n", "\"\"", "''\n", "\u{feff}"] {
        let builder = from_variables("sheep".into(), Variables(&|_| Some(empty.into())));
        let Config { settings, node_id, listen, .. } = config(builder);
        assert!(settings.is_single_process && settings.accept_delay.is_zero());
        assert_eq!((node_id, settings.cluster.as_str()), (host_name().unwrap(), "sheep"));
        assert_eq!(listen.to_string(), "127.0.0.1:0");
    }
}

#[test]
fn a_node_that_may_get_peers_is_not_alone() {
    for builder in [
        builder(&[(LISTEN, "127.0.0.1")]),
        builder(&[(SEEDS, "localhost")]),
        builder(&[(VOTERS, "a")]),
        builder(&[]).listen("127.0.0.1:7001"),
        builder(&[]).store(MemoryStore::default()),
    ] {
        let settings = config(builder).settings;
        assert!(!settings.is_single_process && !settings.accept_delay.is_zero());
    }
}

#[test]
fn what_files_put_around_a_value_is_ignored() {
    for id in ["a", "a\n", "a\r\n", "\u{feff}a", "  a\t", "\"a\"", "'a'\r\n", "\" a \""] {
        assert_eq!(config(member(&[(NODE_ID, id)])).node_id.as_str(), "a", "{id:?}");
    }
}

#[test]
fn durations_have_any_usual_form() {
    for (text, millis) in [
        ("25", 25_000),
        ("25s", 25_000),
        ("25 S\n", 25_000),
        ("1.5s", 1500),
        ("0.5", 500),
        ("500ms", 500),
        ("2m", 120_000),
        ("1m30s", 90_000),
        ("1min 30sec", 90_000),
        ("1h", 3_600_000),
        ("0", 0),
    ] {
        let settings = config(builder(&[("HANDOVER_DRAIN_BUDGET", text)])).settings;
        assert_eq!(settings.drain_budget, Duration::from_millis(millis), "{text}");
    }
    let limits = [("HANDOVER_ACCEPT_DELAY", "2"), ("HANDOVER_CALL_TIMEOUT", "3")];
    let settings = config(builder(&limits)).settings;
    assert_eq!((settings.accept_delay.as_secs(), settings.call_timeout.as_secs()), (2, 3));
}

#[test]
fn addresses_may_omit_a_part() {
    for (listen, advertise, expected) in [
        ("10.0.0.7:1", "", ("10.0.0.7:1", None)),
        ("10.0.0.7", "", ("10.0.0.7:7946", None)),
        ("7001", "", ("0.0.0.0:7001", None)),
        (":7001", "", ("0.0.0.0:7001", None)),
        ("::", "", ("[::]:7946", None)),
        ("[::1]", "", ("[::1]:7946", None)),
        ("LocalHost:7001", "", ("127.0.0.1:7001", None)),
        ("0.0.0.0:1", "10.0.0.7", ("0.0.0.0:1", Some("10.0.0.7:0"))),
        ("0.0.0.0:1", "fd00::7", ("[::]:1", Some("[fd00::7]:0"))),
        ("", "[fd00::7]:2", ("[::]:2", Some("[fd00::7]:2"))),
        ("", "10.0.0.7", ("0.0.0.0:7946", Some("10.0.0.7:0"))),
    ] {
        let config = config(member(&[(LISTEN, listen), (ADVERTISE, advertise)]));
        let advertised = config.advertise.map(|address| address.to_string());
        assert_eq!((config.listen.to_string().as_str(), advertised.as_deref()), expected);
    }
}

#[test]
fn a_seed_without_a_port_has_the_listen_port() {
    let seeds = |builder| config(builder).settings.seeds;
    let list = member(&[(SEEDS, "\"a\", b:1\r\n10.0.0.8  fd00::8,")]);
    assert_eq!(seeds(list), Seeds::Dns("a:7000,b:1,10.0.0.8:7000,[fd00::8]:7000".into()));
    let addresses = ["10.0.0.8:7000", "[::1]:1"].map(|address| address.parse().unwrap());
    assert_eq!(seeds(member(&[(SEEDS, "10.0.0.8 [::1]:1")])), Seeds::Addresses(addresses.into()));
    assert_eq!(seeds(member(&[]).listen("10.0.0.7:9")), Seeds::Dns("peers:9".into()));
    assert_eq!(seeds(builder(&[(SEEDS, "localhost")])), Seeds::Dns("localhost:7946".into()));
}

#[test]
fn a_node_with_a_database_and_an_address_finds_its_peers_there() {
    let seeds = |builder: NodeBuilder| config(builder.store(MemoryStore::default())).settings.seeds;
    assert_eq!(seeds(member(&[(DATABASE_URL, URL), (SEEDS, "")])), Seeds::Store);
    assert_eq!(seeds(builder(&[(DATABASE_URL, URL), (SEEDS, "Store\n")])), Seeds::Store);
    assert_eq!(seeds(builder(&[(DATABASE_URL, URL)])), Seeds::None);
}

#[test]
fn voters_imply_quorum_unless_a_mode_is_set() {
    let mode = |pairs| config(member(pairs)).settings.mode();
    assert_eq!(mode(&[(VOTERS, "a, b\nc")]), Mode::Quorum);
    assert_eq!(mode(&[(VOTERS, "a"), ("HANDOVER_MODE", "Available")]), Mode::Available);
    assert_eq!(mode(&[("HANDOVER_MODE", "LONELY")]), Mode::Lonely);
    assert_eq!(member(&[(VOTERS, "a, b\nc,")]).0.voters, ["a", "b", "c"]);
}

#[test]
fn nodes_on_loopback_have_different_ids() {
    let id = |pair| config(builder(&[pair])).node_id;
    let fixed = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.2:7001"].map(|it| id((LISTEN, it)));
    let free = [id((SEEDS, "localhost")), id((SEEDS, "localhost"))];
    let ids: std::collections::BTreeSet<_> = fixed.iter().chain(&free).collect();
    assert_eq!(ids.len(), 5);
    assert_eq!(fixed[0], id((LISTEN, "localhost:7001")));
    assert_eq!(config(member(&[])).node_id, host_name().unwrap());
}

fn keyring(first: &str, second: &str) -> Keyring {
    config(member(&[(KEY, first), (SECOND_KEY, second)])).keyring
}

fn accepts(receiver: &Keyring, sender: &Keyring) -> bool {
    receiver.by_id(sender.sending().id()).is_some()
}

#[test]
fn every_usual_spelling_of_a_secret_joins_the_others_and_released_programs() {
    let spellings = ["#", "#\n", "#\r\n", "\u{feff}#\r\n", "\"#\"", "'#'\n", " # "];
    let spellings = spellings.map(|form| form.replace('#', SECRET));
    for secret in &spellings {
        let own = keyring(secret, "");
        assert_eq!(*own.sending(), Key::from_secret(secret).unwrap());
        assert!(spellings.iter().all(|other| accepts(&own, &keyring(other, ""))));
        assert!(!accepts(&own, &keyring(OTHER_SECRET, "")));
    }
}

#[test]
fn each_deploy_of_a_rotation_joins_the_next() {
    let (old, new) = (SECRET, OTHER_SECRET);
    let deploys = [(old, ""), (old, &format!("{new}\n")), (new, old), (new, "")];
    for pair in deploys.map(|(first, second)| keyring(first, second)).windows(2) {
        assert!(accepts(&pair[0], &pair[1]) && accepts(&pair[1], &pair[0]));
    }
}

#[test]
fn later_calls_override_the_variables() {
    let pairs = [(NODE_ID, "a"), ("HANDOVER_CLUSTER", "goats"), (DATABASE_URL, URL)];
    let seed: SocketAddr = "10.0.0.9:1".parse().unwrap();
    let Config { node_id, settings, .. } =
        config(member(&pairs).node_id("b").seeds(seed).without_store());
    assert_eq!((node_id.as_str(), settings.cluster.as_str()), ("b", "goats"));
    assert_eq!(settings.seeds, seed.into());
    let delay = Duration::from_secs(5);
    assert_eq!(config(builder(&[]).accept_delay(delay)).settings.accept_delay, delay);
    let error = member(&[(ADVERTISE, "10.0.0.7")]).advertise("0.0.0.0:1").explain().unwrap_err();
    assert!(matches!(error, StartError::UnreachableAdvertised { .. }), "{error}");
}

#[test]
fn a_bad_value_names_its_variable() {
    let long = "x".repeat(300);
    let durations = ["-1", "s", "1e3", "nan", "1m30", "1,5", "1.2.3s", "25h", "5 days", "2 5"];
    let bad: [(&str, &[&str]); 14] = [
        ("HANDOVER_CLUSTER", &[&long]),
        (NODE_ID, &[&long, "a\nb"]),
        ("HANDOVER_ZONE", &[&long]),
        ("HANDOVER_ROLLOUT", &["v2"]),
        (LISTEN, &["shop:1", "70000", "10.0.0.7:", ":"]),
        (ADVERTISE, &["$(POD_IP)", "7946", "0.0.0.0"]),
        (SEEDS, &["a;b", "a:0", "a:", "http://a", "7946", "0.0.0.0", "224.0.0.1", "store,a"]),
        (KEY, &["short", "short           \n"]),
        (SECOND_KEY, &["short"]),
        ("HANDOVER_MODE", &["unknown"]),
        (IN_MEMORY, &["2", "maybe"]),
        (VOTERS, &[&long, "a;b", "[a,b]"]),
        ("HANDOVER_DRAIN_BUDGET", &durations),
        ("HANDOVER_CALL_TIMEOUT", &["0"]),
    ];
    for (name, values) in bad {
        for value in values {
            assert_eq!(blamed(member(&[(name, value)])), name, "{value:?}");
        }
    }
    let not_text = |name: &str| (name == DATA_DIR).then(|| OsString::from_vec(vec![0xff]));
    assert_eq!(blamed(from_variables("sheep".into(), Variables(&not_text))), DATA_DIR);
}

#[test]
fn a_missing_setting_names_its_variable() {
    for (pairs, name) in [
        (&[(KEY, "")][..], KEY),
        (&[(KEY, ""), (SECOND_KEY, SECRET)], KEY),
        (&[(SEEDS, " , ")], SEEDS),
        (&[(SEEDS, "store")], SEEDS),
        (&[(LISTEN, "")], LISTEN),
        (&[("HANDOVER_MODE", "quorum")], VOTERS),
        (&[("HANDOVER_MODE", "external")], DATABASE_URL),
        (&[(DATABASE_URL, URL)], DATABASE_URL),
    ] {
        assert_eq!(blamed(member(pairs)), name, "{pairs:?}");
    }
}

#[test]
fn no_error_shows_a_secret_in_any_variable() {
    for name in [LISTEN, ADVERTISE, SEEDS, DATABASE_URL, "HANDOVER_MODE", "HANDOVER_ROLLOUT"] {
        let builder = member(&[(name, URL)]);
        let shown = format!("{builder:?}");
        let error = builder.explain().unwrap_err();
        let shown = format!("{shown} {error} {error:?}");
        assert!(!shown.contains("hunter2") && !shown.contains(SECRET), "{shown}");
    }
    let error = member(&[(KEY, "hunter2")]).explain().unwrap_err();
    assert!(!format!("{error} {error:?}").contains("hunter2"));
}

#[test]
fn the_variables_are_checked_before_the_database_is_connected() {
    let check = |pair| {
        let mut builder = member(&[(DATABASE_URL, URL), (SEEDS, ""), pair]);
        for_admin::check_before_connecting(&mut builder).map_err(|error| error.to_string())
    };
    assert_eq!(check(("HANDOVER_MODE", "external")), Ok(()));
    assert!(check((KEY, "")).unwrap_err().starts_with(KEY));
    assert!(check(("HANDOVER_MODE", "quorum")).unwrap_err().starts_with(VOTERS));
}

#[cfg(feature = "redb")]
#[tokio::test]
async fn a_value_that_fails_only_at_the_start_names_its_variable() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    for pair in [(DATA_DIR, file.path().to_str().unwrap()), (LISTEN, &address)] {
        let error = builder(&[pair]).revision("r1").start().await.unwrap_err();
        let is_named =
            matches!(error, StartError::Variable { name, cause: Some(_), .. } if name == pair.0);
        assert!(is_named, "{error}");
    }
}

#[test]
fn unexpanded_home_directory_is_refused() {
    assert_eq!(blamed(builder(&[(DATA_DIR, "~/sheep")])), DATA_DIR);
}

#[test]
fn misspelt_names_are_told_from_those_that_are_read() {
    let names = [SEEDS, SECOND_KEY, "HANDOVER_CALL_TIMEOUT", "HANDOVER_SEED", "HANDOVER_DATADIR"];
    assert_eq!(names.map(for_admin::is_node_variable), [true, true, true, false, false]);
}

#[test]
fn grace_period_is_stated_or_follows_from_the_platform() {
    let railway = ("RAILWAY_DEPLOYMENT_ID", "1");
    let cases: [(Pairs<'_>, _); 7] = [
        (&[], None),
        (&[("AWS_EXECUTION_ENV", "AWS_ECS_EC2")], None),
        (&[("AWS_EXECUTION_ENV", "AWS_ECS_FARGATE")], Some(120)),
        (&[("DYNO", "worker.1")], Some(30)),
        (&[("K_SERVICE", "sheep"), ("HANDOVER_GRACE_PERIOD", "61m")], Some(3660)),
        (&[railway], Some(0)),
        (&[railway, ("RAILWAY_DEPLOYMENT_DRAINING_SECONDS", "90")], Some(90)),
    ];
    for (pairs, seconds) in cases {
        assert_eq!(
            builder(pairs).0.grace_period.map(|it| it.length.as_secs()),
            seconds,
            "{pairs:?}"
        );
    }
}
