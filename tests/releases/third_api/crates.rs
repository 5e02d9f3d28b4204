//! `handover-postgres` and `handover-admin`. `postgres/recipes` compiles the feature `sqlx`.

use std::error::Error as StdError;
use std::fmt::Debug;

use handover::errors::SignalError;
use handover::inspect::TaskData;
use handover::prelude::*;
use handover::store::Ledger;
use handover_admin::{Admin, SetupError};
use handover_postgres::tokio_postgres::{Client, Transaction};
use handover_postgres::{
    Call, Error, Postgres, PostgresBuilder, Schema, Settings, cancel, enqueue_many, signal,
};

use crate::{Double, yields};

implement! {
    Postgres: Ledger;
    Call: Clone, Debug;
    Settings: Clone, Debug;
    Schema: Clone, Debug, Default, Eq;
}

enums_with! {
    Error {
        Settings { 0: String }, Callback { 0: Box<dyn StdError + Send + Sync> },
        SchemaName { 0: String }, Signal { 0: SignalError }
    }
    SetupError { SharedDataToken {} }
}

variants_with! {
    Error::HostTimedOut { host: String, seconds: u64 }
    Error::ReadOnly { host: String }
    Error::TooManyTasks { tasks: usize, bytes: usize }
}

const _: fn(&Cx) -> Call = Call::fence;
const _: fn(&Call, Option<&str>) -> Result<bool, Error> = Call::check;

fn _admin(admin: Admin) -> Admin {
    admin.data_token("token").show_data(|data: &mut TaskData| data.redact(&["password"]))
}

fn _connections(settings: Settings) {
    yields::<Result<Client, Error>>(settings.connect());
    let _: PostgresBuilder = Postgres::builder(settings.password("secret"));
    let builder = Postgres::builder_with(|| async { Ok(Settings::parse("postgres://")?) });
    yields::<Result<Postgres, Error>>(builder.schema(Schema::default()).connect());
}

fn _transactions(tx: &Transaction<'_>, call: &Call) {
    yields::<Result<(), Error>>(enqueue_many::<Double>(tx, [("t", 1)], &Enqueue::default()));
    yields::<Result<bool, Error>>(signal(tx, "t", Signal::new("s"), &true, Some("key")));
    yields::<Result<bool, Error>>(cancel(tx, "t"));
    yields::<Result<bool, Error>>(call.run(tx));
}

#[test]
fn calls_and_migrations_name_their_schema() -> Result<(), Error> {
    let (schema, how) = (Schema::new("billing")?, Enqueue::default());
    assert!(schema.migrations()[1].contains("billing"));
    for call in [
        Call::start::<Double>("t", &1)?,
        Call::enqueue::<Double>("t", &1, &how)?,
        Call::enqueue_many::<Double>([("t", 1)], &how)?,
        Call::signal("t", Signal::new("s"), &true, None)?,
        Call::cancel("t")?,
    ] {
        let call = call.in_schema(&schema);
        assert!(call.sql().contains("billing") && !call.parameter().is_empty(), "{call:?}");
    }
    Ok(())
}
