//! `handover-admin`, `handover-postgres` and `handover-schedule`.

use std::error::Error as StdError;
use std::ffi::OsString;
use std::fmt::Debug;
use std::io;
use std::time::Duration;

use axum::Router;
use handover::store::Store;
use handover::{Cx, EncodeError, Enqueue, InvalidName, Kind, Name, Node, RunError, Task};
use handover_admin::systemd::{self, Notifier, NotifyError};
use handover_admin::{Admin, RecorderInstalled, SetupError};
use handover_postgres::tokio_postgres::{self, Client, Config, NoTls, Transaction};
use handover_postgres::{Error, MIGRATIONS, Postgres};
use handover_schedule::jiff::ZonedDateTime;
use handover_schedule::{Missed, ScheduleError, Schedules, Served, Times};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;

use crate::{Double, alone, ready, soon, yields};

implement! {
    Admin: Debug;
    SetupError: Clone, Eq, StdError;
    RecorderInstalled: Copy, Eq, StdError;
    Notifier: Debug;
    NotifyError: StdError;
    Postgres: Store;
    Error: StdError, From<tokio_postgres::Error>, From<InvalidName>, From<EncodeError>;
    Schedules: Clone, Debug, Default, Task<Args = String, State = Served, Output = ()>;
    Served: Debug, Default, Serialize, DeserializeOwned;
    Times: Clone, Debug;
    Missed: Copy, Debug, Eq;
    ScheduleError: StdError, From<InvalidName>;
}

enums_with! {
    SetupError { Token { 0: &'static str }, SameTokens {}, Path { 0: String } }
    NotifyError {
        Variable { name: &'static str, value: OsString, expected: &'static str },
        Socket { 0: io::Error }
    }
    Error {
        Database { 0: tokio_postgres::Error }, TimedOut { 0: u64 },
        NewerSchema { needs: i32, knows: i32 }, Encoding { 0: String },
        InvalidName { 0: InvalidName }, Args { 0: EncodeError },
        OtherKind { name: Name, running: String, asked: Kind }, Fenced {}
    }
    ScheduleError {
        Expression { text: String, why: String }, Zone { 0: String }, Name { 0: InvalidName },
        Duplicate { 0: String }
    }
}

enums_of_exactly! {
    Missed { Once {}, Skip {} }
}

const _: fn(&Node, TcpListener, Router) = |node, listener, router| {
    let recorded: Result<_, RecorderInstalled> = handover_admin::record_metrics();
    let _: Admin = Admin::new(node).metrics(recorded.unwrap());
    yields::<io::Result<()>>(handover_admin::serve(listener, router));
    let _: Result<bool, NotifyError> = systemd::notify(node);
    let notifier: Result<Notifier, NotifyError> = Notifier::new("socket");
    notifier.unwrap().watchdog(Duration::from_secs(1)).spawn(node);
};

const _: fn(Postgres, &Client, &Transaction<'_>, &Cx) = |store, client, tx, cx| {
    let _: &[&str] = MIGRATIONS;
    yields::<Result<Postgres, Error>>(Postgres::connect("url"));
    yields::<Result<Postgres, Error>>(Postgres::connect_with(Config::new(), NoTls));
    let _: Result<Postgres, Error> = store.listen_at(Some("url"));
    yields::<Result<(), Error>>(handover_postgres::start::<Double>(client, "a", &1));
    let how = Enqueue::default();
    yields::<Result<(), Error>>(handover_postgres::enqueue::<Double>(tx, "a", &1, &how));
    yields::<Result<(), Error>>(handover_postgres::fence(tx, cx));
};

const _: fn(&Schedules, &Node) = |schedules, node| {
    yields::<Result<(), RunError>>(schedules.start(node));
};

#[tokio::test]
async fn admin_router_is_built_or_refused() {
    let node = ready(alone()).await;
    let admin = |change| Admin::new(&node).read_token("0123456789abcdef").change_token(change);
    let _: Router = admin("fedcba9876543210").router().unwrap();
    let _: Router<u8> = admin("fedcba9876543210").router_at("/admin").unwrap();
    assert_eq!(admin("0123456789abcdef").router::<()>().unwrap_err(), SetupError::SameTokens);
    soon(node.close()).await;
}

/// A service that starts with one of them must start after an upgrade, whatever it is warned of.
#[test]
fn accepted_cron_expressions_stay_accepted() {
    for cron in [
        "30 2 * * *",
        " 0 9 * * MON-FRI\n",
        "*/10 * * * * *",
        "@daily",
        "0 0 1 * 1",
        "*/90 * * * *",
        "0 */36 * * *",
        "0 0 */45 * *",
        "0 0 0 1 1 * 2020",
    ] {
        let times = Times::new(cron, "Europe/Berlin", Missed::Once).expect(cron);
        let times = times.missed_after(Duration::from_secs(60));
        let args = |time: &ZonedDateTime| time.timestamp().as_second().unsigned_abs();
        let schedules = Schedules::default().add::<Double>("a", times.clone(), args).expect(cron);
        let again = schedules.add::<Double>("a", times, args);
        assert!(matches!(again, Err(ScheduleError::Duplicate(_))));
    }
    let new = |cron, zone| Times::new(cron, zone, Missed::Skip);
    assert!(matches!(new("often", "UTC"), Err(ScheduleError::Expression { .. })));
    assert!(matches!(new("@daily", "Nowhere"), Err(ScheduleError::Zone(_))));
}
