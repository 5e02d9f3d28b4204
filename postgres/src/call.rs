//! A call inside the user's transaction, in a form that any driver can send.

use std::borrow::{Borrow, Cow};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use handover::errors::{EncodeError, HandleError, SignalError};
use handover::store::{MAX_INLINE_ARGS, Work};
use handover::tasks::{Job, Kind, Name, Signal, Value};
use handover::{Cx, Enqueue};
use serde::Serialize;
use serde_json::json;
use tokio_postgres::GenericClient;
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::writes::signed;
use crate::{Error, Schema};

/// The SQLSTATE of `handover.fence`.
const FENCED: &str = "HO001";
/// The limits of one statement. The request stays well below the 256 MiB that `jsonb` can hold.
const MAX_TASKS: usize = 1_000_000;
const MAX_BYTES: usize = 64 << 20;

/// One statement for your own transaction: it starts, signals, cancels or fences.
/// A task or a signal gets the [trace context](handover::trace) in which the call was created.
///
/// [`Call::run`] sends it with `tokio-postgres`, and `Call::run_sqlx` (feature `sqlx`) with sqlx.
/// With any other driver, run [`Call::sql`] with the text [`Call::parameter`] as `$1`, and pass the
/// nullable text column `outcome` to [`Call::check`].
///
/// ```no_run
/// # use handover_postgres::{Call, Error, Schema};
/// # async fn example(tx: &tokio_postgres::Transaction<'_>) -> Result<(), Error> {
/// let was_open = Call::cancel("import/42")?.in_schema(&Schema::new("billing")?).run(tx).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is run"]
pub struct Call {
    action: Action,
    sql: Cow<'static, str>,
    parameter: String,
}

#[derive(Clone, Debug)]
enum Action {
    Enqueue(Kind),
    Signal,
    Forward(Name, Kind),
    Cancel,
    Fence,
}

impl Call {
    /// See [`start`](crate::start).
    ///
    /// # Errors
    /// The name is invalid, or the arguments cannot be encoded or exceed 1 MiB.
    pub fn start<T: Job>(name: &str, args: &T::Args) -> Result<Self, Error> {
        Self::enqueue::<T>(name, args, &Enqueue::default())
    }

    /// See [`enqueue`](crate::enqueue).
    ///
    /// # Errors
    /// The same as for [`Call::start`].
    pub fn enqueue<T: Job>(name: &str, args: &T::Args, how: &Enqueue) -> Result<Self, Error> {
        Self::enqueue_many::<T>([(name, args)], how)
    }

    /// See [`enqueue_many`](crate::enqueue_many).
    ///
    /// # Errors
    /// The same as for [`Call::start`]. Also fails for over a million tasks, or if their names and
    /// arguments exceed 64 MiB together.
    pub fn enqueue_many<T: Job>(
        tasks: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<T::Args>)>,
        how: &Enqueue,
    ) -> Result<Self, Error> {
        let (kind, mut rows, mut bytes) = (Kind::new(T::kind())?, Vec::new(), 0);
        for (name, args) in tasks {
            let (name, args) = (Name::new(name)?, Work::encode_args::<T>(args.borrow())?);
            bytes += name.as_str().len() + args.len();
            if bytes > MAX_BYTES || rows.len() == MAX_TASKS {
                return Err(Error::TooManyTasks { tasks: MAX_TASKS, bytes: MAX_BYTES });
            }
            rows.push(json!([name, Uuid::now_v7().to_string(), STANDARD.encode(args)]));
        }
        let request = json!({
            "tasks": rows,
            "kind": kind,
            "priority": how.priority,
            "not_before_ms": how.not_before_ms,
            "limit_key": how.limit.as_ref().map(|limit| &limit.key),
            "limit_max": how.limit.as_ref().map(|limit| limit.max),
            "again": how.again,
            "follow_up": how.follow_up,
            "trace": handover::trace::current(),
        });
        Ok(Self::new(Action::Enqueue(kind), request.to_string()))
    }

    /// See [`signal`](crate::signal).
    ///
    /// # Errors
    /// A name or the key is invalid, or the value cannot be encoded or exceeds 48 KiB.
    pub fn signal<V: Serialize>(
        name: &str,
        signal: Signal<V>,
        value: &V,
        key: Option<&str>,
    ) -> Result<Self, Error> {
        let signal = signal.encode(value, key).map_err(SignalError::Invalid)?;
        let value = STANDARD.encode(signal.value);
        let request = json!([Name::new(name)?, signal.id, signal.name, value, signal.trace]);
        Ok(Self::new(Action::Signal, request.to_string()))
    }

    /// Sends a signal that the name's run reads, or else its next run, as
    /// [`Sending::or_follow_up`](handover::tasks::Sending::or_follow_up) does. An ended run is replaced
    /// a moment after the commit.
    ///
    /// # Errors
    /// The same as for [`Call::signal`], or the arguments cannot be encoded or exceed 4 KiB.
    pub fn signal_or_follow_up<T: Job, V: Serialize>(
        name: &str,
        signal: Signal<V>,
        value: &V,
        key: Option<&str>,
        args: &T::Args,
    ) -> Result<Self, Error> {
        let (name, kind) = (Name::new(name)?, Kind::new(T::kind())?);
        let signal = signal.encode(value, key).map_err(SignalError::Invalid)?;
        let args = Work::encode_args::<T>(args)?;
        if args.len() > MAX_INLINE_ARGS {
            return Err(EncodeError::TooLarge { what: Value::Args, limit: MAX_INLINE_ARGS }.into());
        }
        let (run, args) = (Uuid::now_v7().to_string(), STANDARD.encode(args));
        let value = STANDARD.encode(signal.value);
        let request = json!([name, run, kind, args, signal.id, signal.name, value, signal.trace]);
        Ok(Self::new(Action::Forward(name, kind), request.to_string()))
    }

    /// See [`cancel`](crate::cancel).
    ///
    /// # Errors
    /// The name is invalid.
    pub fn cancel(name: &str) -> Result<Self, Error> {
        Ok(Self::new(Action::Cancel, Name::new(name)?.to_string()))
    }

    /// See [`fence`](crate::fence). Run it inside a transaction, or it protects nothing.
    pub fn fence(cx: &Cx) -> Self {
        let fence = cx.fence();
        let token = json!([cx.name(), signed(fence.epoch.0), fence.session]);
        Self::new(Action::Fence, token.to_string())
    }

    fn new(action: Action, parameter: String) -> Self {
        Self { sql: action.sql().into(), action, parameter }
    }

    /// Addresses the call to the cluster in this schema, instead of in `handover`.
    pub fn in_schema(mut self, schema: &Schema) -> Self {
        self.sql = schema.sql(self.action.sql());
        self
    }

    /// Returns the statement. It has one text parameter, and yields one row with the column
    /// `outcome`.
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Returns the value of `$1`.
    pub fn parameter(&self) -> &str {
        &self.parameter
    }

    /// Interprets the statement's column `outcome`. Returns false only for a cancellation of a task
    /// that is unknown or has ended, and for a signal whose key repeats.
    ///
    /// # Errors
    /// Returns [`Error::OtherKind`] for the first name that has a run of a different kind, and
    /// [`Error::Signal`] for a signal that is refused.
    pub fn check(&self, outcome: Option<&str>) -> Result<bool, Error> {
        // A name has no control characters.
        match (&self.action, outcome.and_then(|outcome| outcome.split_once('\n'))) {
            (Action::Enqueue(asked), Some((name, running))) => Err(Error::OtherKind {
                name: Name::new(name)?,
                running: running.to_owned(),
                asked: asked.clone(),
            }),
            (Action::Forward(name, asked), Some((_, running))) => Err(Error::OtherKind {
                name: name.clone(),
                running: running.to_owned(),
                asked: asked.clone(),
            }),
            (Action::Cancel, _) => Ok(outcome == Some("true")),
            (Action::Signal | Action::Forward(..), _) => match outcome {
                Some("stored") => Ok(true),
                Some("repeated") => Ok(false),
                Some("full") => Err(SignalError::Full.into()),
                Some("ended") => Err(SignalError::Ended.into()),
                _ => Err(SignalError::Task(HandleError::Unknown).into()),
            },
            _ => Ok(true),
        }
    }

    /// Runs the call with `tokio-postgres`. If you drop the future, the call may have been made.
    ///
    /// # Errors
    /// The same as for [`Call::check`], [`Error::Fenced`], or an error of the database.
    pub async fn run(&self, tx: &impl GenericClient) -> Result<bool, Error> {
        match tx.query_typed(&self.sql, &[(&self.parameter, Type::TEXT)]).await {
            Ok(rows) => self.check(rows.first().map_or(Ok(None), |row| row.try_get(0))?),
            Err(error) if error.code().is_some_and(|it| it.code() == FENCED) => Err(Error::Fenced),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs the call with sqlx, as in `call.run_sqlx(&mut *tx)`. If you drop the future, the call
    /// may have been made.
    ///
    /// # Errors
    /// The same as for [`Call::check`], [`Error::Fenced`], or [`Error::Sqlx`].
    #[cfg(feature = "sqlx")]
    pub async fn run_sqlx(&self, tx: impl sqlx::PgExecutor<'_>) -> Result<bool, Error> {
        // The only text of the user in the statement is the schema's name, which is validated.
        let sql = sqlx::AssertSqlSafe(self.sql.to_string());
        let query = sqlx::query_scalar::<_, Option<String>>(sql).bind(&self.parameter);
        match query.fetch_one(tx).await {
            Ok(outcome) => self.check(outcome.as_deref()),
            Err(sqlx::Error::Database(error)) if error.code().is_some_and(|it| it == FENCED) => {
                Err(Error::Fenced)
            }
            Err(error) => Err(Error::Sqlx(error)),
        }
    }
}

impl Action {
    const fn sql(&self) -> &'static str {
        match self {
            Self::Enqueue(_) => "select handover.enqueue_many_2($1::text::jsonb) as outcome",
            Self::Signal => {
                "select handover.signal_2(it->>0, (it->>1)::bigint, it->>2, decode(it->>3, 'base64'), null, it->>4) as outcome
                from (select $1::text::jsonb as it) given"
            }
            Self::Forward(..) => {
                "select handover.forward_signal_3(it->>0, (it->>1)::uuid, it->>2, decode(it->>3, 'base64'), null,
                    (it->>4)::bigint, it->>5, decode(it->>6, 'base64'), null, it->>7) as outcome
                from (select $1::text::jsonb as it) given"
            }
            Self::Cancel => "select handover.cancel($1::text)::text as outcome",
            Self::Fence => {
                "select handover.fence(token->>0, (token->>1)::bigint, token->>2)::text as outcome
                from (select $1::text::jsonb as token) given"
            }
        }
    }
}
