//! The statements that read many tasks at once. Each yields its rows in the order of the requests,
//! with the request's number in the column `at`, and whether it has found anything in `is_found`.
//! A row with `is_left_out` lacks data that is above the statement's limit.

use bytes::Bytes;
use handover::store::{CommandLog, StoreError, Watched, call};
use tokio_postgres::Row;

use crate::listing::SUMMARY;
use crate::store::{Unreadable, unreadable};

/// A statement answers no further request once its answers have this many bytes.
const MAX_BYTES: usize = 8 << 20;

/// `$1` has the names.
pub(crate) fn summaries() -> String {
    format!(
        "select at, run is not null as is_found, t.* from unnest($1) with ordinality q (asked, at)
        left join lateral (select {SUMMARY} from handover.tasks t where name = asked limit 1) t on true order by at"
    )
}

/// `$1` has the names, and `$2` the limit for an output.
pub(crate) fn records() -> String {
    format!(
        "select at, run is not null as is_found,
            run as run_, kind as kind_, args as args_, args_json::text as json_, nodes as nodes_, stage, error as text_,
            case when octet_length(output) <= $2 then output end as output, octet_length(output) > $2 as is_left_out,
            case when not_before > clock_timestamp() then (extract(epoch from not_before) * 1000)::bigint end as not_before_ms,
            limit_key, limit_max,
            case when stage in ('later', 'blocked', 'ready') then handover.is_full(limit_key, limit_max) end as is_full
        from (
            select at, t.*, sum(is_large::integer * (1 << 20) + least(coalesce(octet_length(output), 0), $2)) over earlier as bytes
            from unnest($1) with ordinality q (asked, at)
            left join lateral (select * from handover.tasks where name = asked limit 1) t on true {EARLIER}
        ) t where coalesce(bytes, 0) < {MAX_BYTES} order by at"
    )
}

/// `$1` has the names, `$2` the runs, `$3` the lengths, and `$4` the limit for a prefix.
pub(crate) fn checkpoint_prefixes() -> String {
    format!(
        "select at, state is not null as is_found, size > $4 as is_left_out,
            case when size <= $4 then handover.whole_state(name, state, len) end as prefix
        from (
            select at, name, len, state, least(len, coalesce(size, octet_length(state), 0)) as size,
                sum(least(len, $4, coalesce(size, octet_length(state), 0))) over earlier as bytes
            from unnest($1, $2, $3) with ordinality q (name, run, len, at)
            left join lateral (select state from handover.tasks where name = q.name and run = q.run limit 1) t on true
            left join lateral (
                select size from handover.deltas where name = q.name and octet_length(state) = 0 order by number desc limit 1
            ) d on true {EARLIER}
        ) t where coalesce(bytes, 0) < {MAX_BYTES} order by at"
    )
}

pub(crate) fn checkpoint_prefix(rows: &[Row]) -> Result<Option<Bytes>, Unreadable> {
    Ok(rows.first().map(|row| row.try_get::<_, Vec<u8>>("prefix")).transpose()?.map(Bytes::from))
}

/// `$1` has the names, `$2` the runs, and `$3` the text of each array of known ids.
pub(crate) fn signals() -> String {
    // A forwarded signal that was sent after a cancel is not for the cancelled run.
    let unread = "handover.signals s where name = q.name and run in (q.run, handover.any_run()) and not is_consumed and id <> all (q.known)
        and (select q.run in (s.run, s.for_run) or (cancelling is null and stage <> 'cancelled')
            from handover.tasks t where t.name = q.name collate \"C\" and t.run = q.run)";
    format!(
        "select at, id is not null as is_found, id, signal, value, value_json::text, trace from (
            select q.*, sum(size) over earlier as bytes
            from (select name, run, known::bigint[], at from unnest($1, $2, $3) with ordinality q (name, run, known, at) offset 0) q,
                lateral (select sum(size) as size from {unread}) s {EARLIER}
        ) q left join lateral (select * from {unread} offset 0) s on true
        where coalesce(bytes, 0) < {MAX_BYTES} order by at, number"
    )
}

/// The commands of one run: see `handover.with_command`.
pub(crate) const COMMANDS: &str = "
    select (c->>0)::bigint as number, c->>1 as command, (c->>2)::bigint as at_ms
    from handover.tasks, jsonb_array_elements(commands) c where name = $1 and run = $2 order by 1";

pub(crate) fn commands(rows: &[Row]) -> Result<CommandLog, Unreadable> {
    let mut log = CommandLog::default();
    if let Some(first) = rows.first() {
        log.left_out = u64::try_from(first.try_get::<_, i64>("number")?)?.saturating_sub(1);
    }
    for row in rows {
        log.push(row.try_get("command")?, row.try_get::<_, i64>("at_ms")?.try_into()?);
    }
    Ok(log)
}

pub(crate) const WATCH: &str = "select *, true as is_found from handover.watch($1, $2, $3)";

pub(crate) fn watched(rows: &[Row]) -> Result<Watched, Unreadable> {
    Ok(match rows.first().ok_or("the answer is empty")?.try_get("outcome")? {
        "open" => Watched::Open,
        "ended" => Watched::Ended,
        _ => Watched::Busy,
    })
}

/// The text of an array. Postgres has no array of arrays with different lengths.
pub(crate) fn array(ids: &[i64]) -> String {
    format!("{{{}}}", ids.iter().map(i64::to_string).collect::<Vec<_>>().join(","))
}

const EARLIER: &str =
    "window earlier as (order by at rows between unbounded preceding and 1 preceding)";

/// Turns the rows of each request into its answer.
pub(crate) fn answers<T>(
    rows: Result<Vec<Row>, StoreError>,
    requests: usize,
    answer: impl Fn(&[Row]) -> Result<T, Unreadable>,
) -> Vec<Result<T, StoreError>> {
    let rows = match rows {
        Ok(rows) => rows,
        Err(error) => return (0..requests).map(|_| Err(error.clone())).collect(),
    };
    let at = |row: &Row| row.try_get::<_, i64>("at").ok();
    let is_found = |row: &Row| row.try_get("is_found").unwrap_or(true);
    let of_each = rows.chunk_by(|a, b| at(a) == at(b));
    let of_each = of_each.map(|rows| if rows.iter().all(is_found) { rows } else { &[] });
    let is_left_out = |row: &Row| row.try_get("is_left_out").unwrap_or(false);
    let answer = |rows: &[Row]| match rows.iter().any(is_left_out) {
        true => Err(call::too_large()),
        false => answer(rows).map_err(unreadable),
    };
    of_each.map(answer).collect()
}

/// The answer to a call with one request.
pub(crate) fn only<T>(mut answers: Vec<Result<T, StoreError>>) -> Result<T, StoreError> {
    answers.pop().unwrap_or_else(|| Err(unreadable("the answer is empty".into())))
}
