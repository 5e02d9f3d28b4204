//! Real servers on loopback, each in a folder of its own, ended with the test.
//!
//! Mark a test that starts one with `#[needs::postgres]` or `#[needs::pgbouncer]`.

pub(crate) mod programs;
mod template;

use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use handover_postgres::Postgres;
use observer::child::Guard;
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

use self::template::Template;

/// The user `nobody`: the servers refuse to run as root.
const NOBODY: u32 = 65_534;
pub(crate) const SOON: Duration = Duration::from_secs(60);

fn find(program: &str) -> PathBuf {
    programs::find(program).unwrap_or_else(|| panic!("this test needs the program {program}"))
}

fn give_to_server(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

fn command(program: &str, folder: &Path) -> Command {
    let mut command = Command::new(find(program));
    give_to_server(folder);
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir(folder).stdin(Stdio::null());
    command
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A port below the range that the kernel hands out, so that no connection takes it while its server is down.
pub(crate) fn free_port() -> u16 {
    loop {
        let port = 10_000 + (uuid::Uuid::now_v7().as_u128() % 20_000) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

pub(crate) fn url_at(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres")
}

pub(crate) async fn connect(url: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

pub(crate) async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !is_so().await {
        assert!(begun.elapsed() < SOON, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) struct Server {
    process: Option<Guard>,
    folder: TempDir,
    pub(crate) port: u16,
    settings: Vec<String>,
}

impl Server {
    /// A server that does not wait for its disk, which a killed process does not notice.
    pub(crate) async fn new() -> Self {
        Self::with(&["fsync=off"]).await
    }

    pub(crate) async fn with(settings: &[&str]) -> Self {
        static SHARED: OnceLock<Template> = OnceLock::new();
        Self::start_in(SHARED.get_or_init(Template::new).copy(), settings).await
    }

    /// Like `new`, with a system identifier of its own. Use it for a test's second server: all other
    /// servers share one identifier, as a primary and its standbys do.
    pub(crate) async fn unrelated() -> Self {
        Self::start_in(Template::new().copy(), &["fsync=off"]).await
    }

    async fn start_in(folder: TempDir, settings: &[&str]) -> Self {
        let _ = tracing_subscriber::fmt().with_test_writer().try_init();
        let settings = settings.iter().map(|&setting| setting.to_owned()).collect();
        let mut server = Self { process: None, folder, port: free_port(), settings };
        server.start().await;
        server
    }

    pub(crate) async fn start(&mut self) {
        let mut postgres = command("postgres", self.folder.path());
        postgres.args(["-D", "data", "-k", "", "-h", "127.0.0.1", "-p", &self.port.to_string()]);
        postgres.args(self.settings.iter().flat_map(|setting| ["-c", setting]));
        // On SIGQUIT, Postgres ends at once, with all its children.
        let process = Guard::with_stop_signal(postgres.stderr(Stdio::null()), Signal::QUIT);
        self.process = Some(process.unwrap());
        until("the server answers", async || connect(&self.url()).await.is_ok()).await;
    }

    /// Ends the server without a checkpoint, as a crash does.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// A standby that has all that was written so far, and gets nothing more.
    pub(crate) async fn stale_standby(&self) -> Self {
        let folder = TempDir::new().unwrap();
        let copy = ["-D", "data", "-c", "fast", "--no-sync", "-d", &self.url()];
        succeed(command("pg_basebackup", folder.path()).args(copy));
        succeed(command("touch", folder.path()).arg("data/standby.signal"));
        let mut standby =
            Self { process: None, folder, port: free_port(), settings: self.settings.clone() };
        standby.start().await;
        standby
    }

    /// Stops this server, and starts the result of `pg_upgrade` to the same version.
    pub(crate) async fn upgraded(&mut self) -> Self {
        let mut new = Self::unrelated().await;
        for server in [&mut *self, &mut new] {
            // The server is this process's child, so `pg_ctl` would wait for it in vain.
            server.run("pg_ctl", ["-D", "data", "-m", "fast", "-W", "stop"]);
            server.process.take().unwrap().wait().unwrap();
        }
        let programs = find("postgres").parent().unwrap().display().to_string();
        let (old, port) = (self.path("data").display().to_string(), new.port.to_string());
        let folders = ["-b", &programs, "-B", &programs, "-d", &old, "-D", "data"];
        new.run(
            "pg_upgrade",
            folders.into_iter().chain(["-U", "postgres", "-p", &port, "-P", &port]),
        );
        new.start().await;
        new
    }

    /// Runs a program in the server's folder, as the server's user.
    pub(crate) fn run<'a>(&self, program: &str, arguments: impl IntoIterator<Item = &'a str>) {
        succeed(command(program, self.folder.path()).args(arguments));
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join(file)
    }

    /// Replaces `pg_hba.conf`, and restarts.
    pub(crate) async fn authenticate(&mut self, rules: &str) {
        std::fs::write(self.path("data/pg_hba.conf"), rules).unwrap();
        self.kill();
        self.start().await;
    }

    /// PgBouncer in transaction mode before this server, with its URL.
    pub(crate) async fn pooler(&self, connections: u32) -> (Guard, String) {
        let (folder, port) = (self.folder.path(), free_port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = {connections}\n",
            self.port
        );
        std::fs::write(folder.join("pgbouncer.ini"), settings).unwrap();
        // It has no handler for SIGQUIT, which a shell's background jobs ignore.
        let pooler =
            Guard::group(command("pgbouncer", folder).arg("pgbouncer.ini").stderr(Stdio::null()))
                .unwrap();
        until("the pooler answers", async || connect(&url_at(port)).await.is_ok()).await;
        (pooler, url_at(port))
    }

    pub(crate) fn url(&self) -> String {
        url_at(self.port)
    }

    pub(crate) async fn client(&self) -> Client {
        connect(&self.url()).await.unwrap()
    }

    pub(crate) async fn store(&self) -> Postgres {
        Postgres::connect(&self.url()).await.unwrap()
    }

    pub(crate) async fn execute(&self, sql: &str) {
        self.client().await.batch_execute(sql).await.unwrap();
    }

    /// The value of a query that yields one `bigint`.
    pub(crate) async fn number(&self, sql: &str) -> i64 {
        self.client().await.query_one(sql, &[]).await.unwrap().get(0)
    }
}
