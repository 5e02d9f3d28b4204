//! Connection strings as people paste them, and certificates as people make them.

use std::fs;

use handover::store::Store;
use handover_postgres::{Error, Postgres, Settings};

use crate::examples::start_example;
use crate::support::{Server, until};

const ROLES: &str = "create role shop login superuser password 'p@ss/w:rd';
    create role encrypted login superuser; create role plain login superuser; create role certified login superuser";
const HBA: &str = "host all postgres 127.0.0.1/32 trust\nhost all shop 127.0.0.1/32 scram-sha-256
hostssl all encrypted 127.0.0.1/32 trust\nhostnossl all plain 127.0.0.1/32 trust\nhostssl all certified 127.0.0.1/32 cert\n";
const SHOP: &str = "shop:p%40ss%2Fw%3Ard";

/// A server with the authority `ca.crt`, and no certificate of its own yet.
async fn server() -> Server {
    let mut server = Server::with(&["fsync=off", "password_encryption=scram-sha-256"]).await;
    self_signed(&server, "ca", "/CN=authority", &[]);
    server.execute(ROLES).await;
    server.authenticate(HBA).await;
    server
}

fn self_signed(server: &Server, name: &str, subject: &str, more: &[&str]) {
    let line =
        format!("req -x509 -newkey rsa:2048 -nodes -keyout {name}.key -out {name}.crt -subj");
    server.run("openssl", line.split(' ').chain([subject]).chain(more.iter().copied()));
}

/// Without extensions, OpenSSL before 3.2 writes X.509 version 1, as in the Postgres manual.
fn issued(server: &Server, name: &str, subject: &str, extensions: &str, days: i32) {
    let request = format!("req -new -newkey rsa:2048 -nodes -keyout {name}.key -out csr -subj");
    server.run("openssl", request.split(' ').chain([subject]));
    fs::write(server.path("extensions"), extensions).unwrap();
    let more = if extensions.is_empty() { "" } else { " -extfile extensions" };
    let sign = format!(
        "x509 -req -in csr -CA ca.crt -CAkey ca.key -CAcreateserial -days {days} -out {name}.crt{more}"
    );
    server.run("openssl", sign.split(' '));
}

async fn serve(server: &mut Server, name: &str, newest_protocol: &str) {
    let file = |name: &str| server.path(name).display().to_string();
    let settings = format!(
        "ssl = on\nssl_cert_file = '{0}.crt'\nssl_key_file = '{0}.key'\nssl_ca_file = '{1}'\nssl_max_protocol_version = '{newest_protocol}'\n",
        file(name),
        file("ca.crt")
    );
    fs::write(server.path("data/postgresql.auto.conf"), settings).unwrap();
    server.kill();
    server.start().await;
}

/// `FOLDER` stands for the server's folder.
fn url(server: &Server, user: &str, host: &str, query: &str) -> String {
    let query = query.replace("FOLDER/", server.path("").to_str().unwrap());
    format!("postgresql://{user}@{host}:{}/postgres?{query}", server.port)
}

async fn is_encrypted(url: &str) -> Result<bool, Error> {
    let client = Settings::parse(url)?.connect().await?;
    let sql = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";
    Ok(client.query_one(sql, &[]).await?.get(0))
}

#[track_caller]
fn assert_refused(result: Result<bool, Error>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause) && !error.contains("p@ss") && !error.contains("p%40"), "{error}");
}

#[needs::postgres]
#[tokio::test]
async fn each_sslmode_protects_as_in_libpq() {
    let mut server = server().await;
    let required = url(&server, SHOP, "127.0.0.1", "sslmode=require");
    assert_refused(is_encrypted(&required).await, "does not support TLS");
    self_signed(&server, "own", "/CN=localhost", &["-addext", "subjectAltName=IP:127.0.0.1"]);
    serve(&mut server, "own", "").await;
    let saved = fs::read_to_string(server.path("own.crt")).unwrap().replace('\n', "\r\n");
    fs::write(server.path("windows.crt"), format!("\u{feff}{saved}")).unwrap();
    for (user, query, expected) in [
        (SHOP, "", true),
        (SHOP, "sslmode=disable", false),
        (SHOP, "sslmode=allow", false),
        ("encrypted", "sslmode=allow", true),
        ("plain", "", false),
        (SHOP, "gssencmode=disable&target_session_attrs=primary", true),
        (SHOP, "sslmode=require&channel_binding=require", true),
        (SHOP, "sslmode=require&sslrootcert=FOLDER/missing.crt", true),
        (SHOP, "sslmode=verify-ca&sslrootcert=FOLDER/own.crt", true),
        (SHOP, "sslmode=verify-full&sslrootcert=FOLDER/windows.crt", true),
        (SHOP, "sslmode=require&sslcert=FOLDER/missing.crt", true),
        (SHOP, "schema=public&connection_limit=1&sslaccept=strict&sslcert=FOLDER/own.crt", true),
        (SHOP, "ssl-mode=disable&statement-cache-capacity=0&options[search_path]=a,+b", false),
    ] {
        let url = url(&server, user, "127.0.0.1", query);
        assert_eq!(is_encrypted(&url).await.unwrap(), expected, "{url}");
    }
    for (user, query, cause) in [
        ("plain", "sslmode=require", "pg_hba.conf"),
        (SHOP, "sslmode=require&sslrootcert=FOLDER/ca.crt", "UnknownIssuer"),
        (SHOP, "sslmode=verify-full", "set `sslrootcert`"),
        (SHOP, "sslmode=verify-ca", "needs sslrootcert"),
        (SHOP, "sslmode=verify-full&sslrootcert=FOLDER/missing.crt", "cannot be read"),
        (SHOP, "sslmode=verify-full&sslrootcert=FOLDER/own.key", "PEM certificates"),
        (SHOP, "sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
        (SHOP, "sslmode=required", "sslmode=required is unknown"),
        (SHOP, "sslcrl=list.pem", "sslcrl"),
        (SHOP, "sslmod=require", "sslmod"),
        (SHOP, "sslaccept=strict&sslcert=FOLDER/ca.crt", "UnknownIssuer"),
        (SHOP, "ssl_min_protocol_version=TLSv1.3", "ssl_min_protocol_version"),
        ("plain", "requiressl=1", "pg_hba.conf"),
        (SHOP, "gssencmode=require", "gssencmode=require"),
    ] {
        assert_refused(is_encrypted(&url(&server, user, "127.0.0.1", query)).await, cause);
    }

    let without_password = url(&server, "shop", "127.0.0.1", "");
    let variables = [("DATABASE_URL", &*without_password), ("PGPASSWORD", "p@ss/w:rd")];
    start_example("postgres_quickstart", &server, &variables).line_with("2").await.unwrap();
    let store = Postgres::connect(&required).await.unwrap();
    let store = store.listen_at(Some(&format!("{without_password}application_name=listener")));
    let _wakes = store.unwrap().wakes();
    let listens = "select count(*) from pg_stat_ssl join pg_stat_activity using (pid)
        where ssl and application_name = 'listener'";
    until("listen_at uses TLS", async || server.number(listens).await > 0).await;
}

#[needs::postgres]
#[tokio::test]
async fn certificates_of_an_authority_are_checked_for_name_and_date() {
    let mut server = server().await;
    let check = async |server: &Server, host, mode| {
        let query = format!("hostaddr=127.0.0.1&sslmode={mode}&sslrootcert=FOLDER/ca.crt");
        is_encrypted(&url(server, SHOP, host, &query)).await
    };
    issued(&server, "modern", "/CN=other.test", "subjectAltName=DNS:*.shop.test", 9);
    serve(&mut server, "modern", "").await;
    assert!(check(&server, "db.shop.test", "verify-full").await.unwrap());
    assert!(check(&server, "other.test", "verify-ca").await.unwrap());
    assert_refused(check(&server, "other.test", "verify-full").await, "host name");

    issued(&server, "manual", "/CN=db.test", "", 9);
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        serve(&mut server, "manual", protocol).await;
        assert!(check(&server, "db.test", "verify-full").await.unwrap());
        assert_refused(check(&server, "other.test", "verify-full").await, "host name");
    }

    let certified = |query| url(&server, "certified", "127.0.0.1", query);
    let query = "sslcert=FOLDER/client.crt&sslkey=FOLDER/client.key";
    for extensions in ["extendedKeyUsage=clientAuth", ""] {
        issued(&server, "client", "/CN=certified", extensions, 9);
        assert!(is_encrypted(&certified(query)).await.unwrap());
    }
    assert_refused(is_encrypted(&certified("")).await, "client certificate");

    // Another authority of the same name has not signed the server's certificate.
    self_signed(&server, "ca", "/CN=authority", &[]);
    // The first cause is for a certificate of version 1, and the second for version 3: see `issued`.
    let error = check(&server, "db.test", "verify-ca").await.unwrap_err().to_string();
    assert!(error.contains("UnknownIssuer") || error.contains("BadSignature"), "{error}");
    issued(&server, "expired", "/CN=db.test", "", 0);
    serve(&mut server, "expired", "").await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_refused(check(&server, "db.test", "verify-ca").await, "Expired");
}

#[needs::postgres]
#[tokio::test]
async fn root_vouches_only_within_its_dates_purpose_and_names() {
    let mut server = server().await;
    let (authority, named) = ("basicConstraints=CA:TRUE", "subjectAltName=DNS:db.test");
    let constrained = format!("{authority}\nnameConstraints=permitted;DNS:shop.test");
    for (of_root, days, of_server, refusal) in [
        (authority, 9, named, None),
        (authority, 0, named, Some("expired")),
        ("basicConstraints=CA:FALSE", 9, named, Some("invalid peer certificate")),
        (&constrained, 9, "keyUsage=digitalSignature", Some("host name")),
    ] {
        let request = "req -new -key ca.key -out csr -subj /CN=authority";
        server.run("openssl", request.split(' '));
        fs::write(server.path("extensions"), of_root).unwrap();
        let sign =
            format!("x509 -req -in csr -key ca.key -days {days} -extfile extensions -out ca.crt");
        server.run("openssl", sign.split(' '));
        issued(&server, "own", "/CN=db.test", of_server, 9);
        serve(&mut server, "own", "").await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let query = "hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert=FOLDER/ca.crt";
        let result = is_encrypted(&url(&server, SHOP, "db.test", query)).await;
        match refusal {
            Some(cause) => assert_refused(result, cause),
            None => assert!(result.unwrap()),
        }
    }
}

#[needs::postgres]
#[tokio::test]
async fn listener_without_tls_parameters_has_the_protection_of_the_store() {
    let mut server = server().await;
    serve(&mut server, "ca", "").await;
    let listens = "select count(*) from pg_stat_activity where application_name = 'listener'";
    let store = Postgres::connect(&url(&server, SHOP, "127.0.0.1", "sslmode=require")).await;
    // This role is accepted only without TLS.
    let plain = url(&server, "plain", "127.0.0.1", "application_name=listener");
    let store = store.unwrap().listen_at(Some(&plain)).unwrap();
    let _wakes = store.wakes();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(server.number(listens).await, 0);
    let store = store.listen_at(Some(&format!("{plain}&sslmode=disable"))).unwrap();
    let _wakes = store.wakes();
    until("the store listens", async || server.number(listens).await > 0).await;
}

#[needs::postgres]
#[tokio::test]
async fn channel_binding_uses_the_hash_of_the_certificates_signature() {
    let mut server = server().await;
    let curve = "ec -pkeyopt ec_paramgen_curve:P-256";
    for (key, signature) in [
        (curve, "-sha512"),
        (curve, "-sha384"),
        (curve, "-sha224"),
        ("rsa:2048", "-sha384 -sigopt rsa_padding_mode:pss"),
    ] {
        let line = format!(
            "req -x509 -newkey {key} {signature} -nodes -keyout own.key -out own.crt -subj /CN=db"
        );
        server.run("openssl", line.split(' '));
        serve(&mut server, "own", "").await;
        let url = url(&server, SHOP, "127.0.0.1", "channel_binding=require");
        assert!(is_encrypted(&url).await.unwrap(), "{key} {signature}");
    }
}

#[needs::postgres]
#[tokio::test]
async fn ssl_true_warns_once_if_it_checks_no_certificate() {
    let mut server = server().await;
    self_signed(&server, "own", "/CN=localhost", &[]);
    serve(&mut server, "own", "").await;
    // A second subscriber keeps other tests' threads from disabling the warning.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    for (query, warnings) in [
        ("ssl=true&sslmode=require", 0),
        ("ssl=true&sslrootcert=FOLDER/own.crt", 0),
        ("ssl=true", 1),
    ] {
        let log = std::sync::Mutex::new(fs::File::create(server.path("warnings")).unwrap());
        let _listening =
            tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(log).finish());
        for _ in 0..2 {
            assert!(is_encrypted(&url(&server, SHOP, "127.0.0.1", query)).await.unwrap());
        }
        let log = fs::read_to_string(server.path("warnings")).unwrap();
        assert_eq!(log.matches("sslmode=verify-full").count(), warnings, "{query}: {log}");
    }
}
