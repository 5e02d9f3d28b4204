//! `Node::from_env` and `handover_admin::run`, in real processes.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod own_router;
#[allow(dead_code, reason = "these tests use a part of it")]
#[path = "../../../../postgres/tests/support/mod.rs"]
mod postgres;
mod process;

use std::net::TcpListener;
use std::process::Command;

use rustix::process::Signal;

use self::process::{Process, SHEEP, until};

const READ_TOKEN: &str = "hunter2-may-only-read";
const CHANGE_TOKEN: &str = "hunter2-may-also-change";

#[test]
fn on_a_laptop_the_node_serves_everything_and_stops_at_once() {
    // At most one of them gets the console's default port.
    let nodes = [(); 2].map(|()| Process::sheep(&[("HANDOVER_CONSOLE", "")]));
    for node in nodes {
        assert_eq!(node.http("GET /count/a"), (200, "null".into()));
        let mut node = node.ready();
        for probe in ["GET /ready", "GET /next", "GET /live"] {
            assert_eq!((node.http(probe).0, node.console(probe, &[]).0), (200, 200), "{probe}");
        }
        let metrics = node.console("GET /metrics", &[]).1;
        assert!(metrics.contains("handover_cluster_nodes") && metrics.contains("handover_peers"));
        assert_eq!((node.http("GET /metrics").0, node.http("GET /api/overview").0), (404, 404));
        assert_eq!(node.stop_at_once(Signal::INT), 0);
        assert!(!node.output().contains('\u{1b}'), "colours in a file");
    }
}

#[test]
fn a_lone_node_that_loses_a_task_exits_with_75() {
    let mut node = Process::sheep(&[]);
    assert_eq!(node.http("POST /count/a/6000").0, 202);
    node.counts_beyond(0);
    assert_eq!(node.stop_at_once(Signal::INT), 75);
}

#[test]
fn a_node_whose_disk_would_vanish_names_the_three_choices() {
    let mut node = Process::sheep(&[("HANDOVER_IN_MEMORY", ""), ("DYNO", "web.1")]);
    assert_eq!(node.exit_code(), 1);
    for word in ["Heroku", "HANDOVER_DATABASE_URL", "HANDOVER_DATA_DIR", "HANDOVER_IN_MEMORY=1"] {
        assert!(node.output().contains(word), "{word}: {}", node.output());
    }
}

#[test]
fn a_task_moves_to_a_node_whose_secret_has_a_newline() {
    let cluster = ("HANDOVER_CLUSTER", &*observer::cluster_name());
    let key = ("HANDOVER_KEY", "sixteen bytes or more");
    let mut old = Process::sheep(&[cluster, key, ("HANDOVER_ACCEPT_DELAY", "1m")]);
    assert_eq!(old.http("POST /count/a/6000").0, 202);
    let seeds = ("HANDOVER_SEEDS", &*old.logged(" address="));
    let new =
        Process::sheep(&[cluster, ("HANDOVER_KEY", "sixteen bytes or more\n"), seeds]).ready();
    let count = old.counts_beyond(5);

    old.signal(Signal::TERM);
    old.logged("drained");
    assert_eq!(old.http("GET /ready"), (503, "not ready: draining\n".into()));
    assert_eq!(old.http("GET /count/a").0, 200);
    // A repeated signal ends the accept delay. Those of the first second count as duplicates.
    let has_left = || old.output().contains("the node has ended").then_some(());
    until(|| old.output(), || has_left().ok_or_else(|| old.signal(Signal::TERM)).ok());
    assert_eq!(old.exit_code(), 0, "{}", old.output());
    assert!(new.counts_beyond(0) >= count);
    new.counts_beyond(count + 5);
}

#[test]
fn a_node_whose_seed_is_silent_says_that_it_is_joining() {
    let seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = Process::sheep(&[("HANDOVER_SEEDS", &seed.local_addr().unwrap().to_string())]);
    assert_eq!(node.http("GET /count/a").0, 200);
    assert_eq!(node.http("GET /ready"), (503, "not ready: joining its cluster\n".into()));
    assert_eq!(node.http("GET /live").0, 200);
}

#[test]
fn the_node_is_unready_until_its_upstream_answers() {
    let upstream = format!("127.0.0.1:{}", postgres::free_port());
    let node = Process::sheep(&[("UPSTREAM", &upstream)]);
    assert_eq!(node.http("GET /count/a").0, 200);
    for (status, why) in ["GET /ready", "GET /next"].map(|probe| node.http(probe)) {
        assert!(status == 503 && why.contains("own check"), "{why}");
    }
    let _upstream = TcpListener::bind(upstream).unwrap();
    node.ready();
}

#[test]
fn a_bad_value_names_its_variable_and_shows_no_secret() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    // This database never answers, so each error must come before the connection.
    let url = format!("postgres://shop:hunter2@{address}/shop");
    let refusing = format!("postgres://shop:hunter2@127.0.0.1:{}/shop", postgres::free_port());
    for (name, value) in [
        ("HANDOVER_DRAIN_BUDGET", "soon"),
        ("HANDOVER_REQUEST_GRACE", "hunter2"),
        ("HANDOVER_KEY", "hunter2"),
        ("HANDOVER_CHANGE_TOKEN", "hunter2"),
        ("HANDOVER_CHANGE_TOKEN", READ_TOKEN),
        ("HANDOVER_READ_TOKEN", "hunter2"),
        ("HANDOVER_HTTP", &url),
        ("HANDOVER_HTTP", &address),
        ("HANDOVER_CONSOLE", &address),
        ("NOTIFY_SOCKET", "relative"),
        ("HANDOVER_DATABASE_URL", "mysql://shop:hunter2@127.0.0.1/shop"),
        ("HANDOVER_DATABASE_URL", &refusing),
    ] {
        let others = [("HANDOVER_DATABASE_URL", &*url), ("HANDOVER_READ_TOKEN", READ_TOKEN)];
        let mut node = Process::sheep(&[others[0], others[1], (name, value)]);
        assert_eq!(node.exit_code(), 1);
        let output = node.output();
        assert!(output.contains(&format!("cannot start: {name} ")), "{name}: {output}");
        assert!(!output.contains("hunter2"), "{output}");
    }
}

#[test]
fn a_misspelt_variable_is_named_in_a_warning() {
    let mut node = Process::sheep(&[("HANDOVER_DATADIR", "hunter2")]).ready();
    assert_eq!(node.stop_at_once(Signal::INT), 0);
    let output = node.output();
    let warnings: Vec<&str> = output.lines().filter(|line| line.contains("is unknown")).collect();
    assert!(matches!(warnings[..], [line] if line.contains("HANDOVER_DATADIR")), "{output}");
    assert!(!output.contains("hunter2"));
}

#[test]
fn only_an_explicit_level_hides_warnings() {
    // Each process ends at the refused connection, after its warning and one line of information.
    let url = format!("postgres://shop@127.0.0.1:{}/shop", postgres::free_port());
    for (directives, warnings, information) in [
        ("", true, true),
        ("WARN\n", true, false),
        ("warning", true, false),
        ("sheep=debug", true, false),
        ("handover=", true, false),
        ("handover=loud, [", true, false),
        ("error, handover::admin=info", true, true),
        ("error", false, false),
    ] {
        let mut node = Process::sheep(&[("RUST_LOG", directives), ("HANDOVER_DATABASE_URL", &url)]);
        assert_eq!(node.exit_code(), 1);
        let output = node.output();
        let shown = (output.contains("has no tokens"), output.contains("serving HTTP"));
        assert_eq!(shown, (warnings, information), "{directives:?}: {output}");
        assert!(output.contains("cannot start"));
    }
}

#[test]
fn the_console_is_closed_to_other_hosts_without_tokens() {
    let remote = "X-Forwarded-For: 127.0.0.9";
    let open = Process::sheep(&[]).ready();
    assert_eq!(open.console("GET /api/overview", &[]).0, 200);
    assert_eq!(open.console("GET /api/overview", &[remote]).0, 403);
    assert_eq!(open.console("GET /metrics", &[remote]).0, 403);
    assert_eq!(open.console("GET /ready", &[remote]).0, 200);

    let read = ("HANDOVER_READ_TOKEN", &*format!("\"{READ_TOKEN}\"\r\n"));
    let guarded = Process::sheep(&[read, ("HANDOVER_CHANGE_TOKEN", CHANGE_TOKEN)]).ready();
    let status = |line, token: &str| {
        guarded.console(line, &[remote, &format!("Authorization: Bearer {token}")]).0
    };
    let pause = "POST /api/controls/pause?kind=count";
    assert_eq!((status("GET /metrics", "none"), status("GET /metrics", READ_TOKEN)), (401, 200));
    assert_eq!((status(pause, READ_TOKEN), status(pause, CHANGE_TOKEN)), (403, 200));
    assert!(!guarded.output().contains("hunter2"));
}

#[test]
fn the_limit_of_open_files_is_raised_or_the_node_warns() {
    for (limits, warns) in [("ulimit -Sn 256", false), ("ulimit -n 256", true)] {
        let script = format!("{limits}; exec \"$0\"");
        let node = Process::spawn(Command::new("/bin/sh").args(["-c", &script, SHEEP]), &[]);
        assert_eq!(node.ready().output().contains("may open only 256 files"), warns);
    }
}

#[test]
fn a_signal_ends_a_start_whose_database_hangs() {
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://shop@{}/shop", database.local_addr().unwrap());
    let mut node = Process::sheep(&[("HANDOVER_DATABASE_URL", &url)]);
    assert_eq!(node.http("GET /ready"), (503, "not ready: starting\n".into()));
    assert_eq!(node.http("GET /live").0, 200);
    assert_eq!(node.stop_at_once(Signal::TERM), 0);
}

#[needs::postgres]
#[tokio::test]
async fn with_postgres_a_task_survives_the_only_node() {
    let server = postgres::Server::new().await;
    let variables = [
        ("HANDOVER_CLUSTER", &*observer::cluster_name()),
        ("HANDOVER_DATABASE_URL", &format!("{}\n", server.url())),
        ("HANDOVER_LISTEN", "127.0.0.1:0"),
        ("HANDOVER_ACCEPT_DELAY", "0"),
    ];
    let mut old = Process::sheep(&variables).ready();
    assert_eq!(old.http("POST /count/a/6000").0, 202);
    let count = old.counts_beyond(10);
    old.signal(Signal::TERM);
    assert_eq!(old.exit_code(), 0, "{}", old.output());
    assert!(Process::sheep(&variables).ready().counts_beyond(0) >= count);
}
