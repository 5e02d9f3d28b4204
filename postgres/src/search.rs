//! The statements that find the runs of a filter.
//!
//! The indexes for listings divide the runs into groups: by stage, by kind, and by whether they are
//! attached children. A search reads the first matches of each group and merges them, so it never
//! reads the rows of another kind or state.

use handover::store::{Filter, Order, State};
use handover::tasks::Name;
use tokio_postgres::types::Type;

use crate::connection::Param;
use crate::listing::{EXACT_TOTAL, STATE, STATES, SUMMARY};
use crate::writes::{signed, text};

/// These expressions must be those of the indexes.
const STAGE: &str = "handover.listed_stage(stage, paused, quarantine, keeper)";
const IS_ATTACHED: &str = "handover.is_attached(name)";
const TIME: &str = "handover.time_ms(ended_ms, run)";

const REPORT: &str =
    "handover.report_of(report, epoch, stage, wake_at, paused, quarantine, keeper, command)";

/// Selects a key through `tasks_by_key`. With `=`, the planner would ignore the order.
const BY_KEY: &str = "and limit_key ~>=~ $3 and limit_key ~<=~ $3 order by limit_key using ~<~";

/// The columns that any order needs.
const SORTED: &str = "name, run, kind, stage, paused, quarantine, keeper, ended_ms";
/// The number of the table's pages from which a total is estimated.
const SAMPLED_PAGES: u32 = 600;

/// A filter with its texts as parameters. Its numbers are part of the statements.
pub(crate) struct Search<'a> {
    filter: &'a Filter,
    prefix: String,
    kinds: Vec<&'a str>,
    key: Option<&'a str>,
    after: Option<&'a str>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(filter: &'a Filter) -> Self {
        Self {
            filter,
            prefix: text(&filter.prefix),
            kinds: filter.kinds.iter().map(|kind| kind.as_str()).collect(),
            key: filter.key.as_ref().map(Name::as_str),
            after: filter.after.as_ref().map(Name::as_str),
        }
    }

    pub(crate) fn params(&self) -> [Param<'_>; 4] {
        [
            (&self.prefix, Type::TEXT),
            (&self.kinds, Type::TEXT_ARRAY),
            (&self.key, Type::TEXT),
            (&self.after, Type::TEXT),
        ]
    }

    /// Counts up to `most` matches.
    pub(crate) fn total_sql(&self, most: usize) -> String {
        format!(
            "select count(*) from ({}) t",
            self.with_active(self.any_matches(most), SORTED, "true")
        )
    }

    /// Estimates a large number of matches, from the shared counts or else from a sample.
    pub(crate) fn estimate_sql(&self) -> String {
        let (groups, stages) = (self.group_condition("g.kind", "g.is_attached"), self.stages());
        if self.row_conditions().is_empty() {
            return format!(
                "select coalesce(sum(runs), 0)::bigint from handover.counts_3({stages}) g where {groups}"
            );
        }
        let share = format!(
            "least(1, {SAMPLED_PAGES} * 8192.0 / greatest(1, pg_relation_size('handover.tasks')))"
        );
        format!(
            "select (count(*) / {share})::bigint from handover.tasks tablesample system (100 * {share}) repeatable (0) where {}",
            self.whole_condition()
        )
    }

    /// Selects the summaries of a page among `total` matches.
    pub(crate) fn page_sql(&self, total: usize) -> String {
        let Filter { order, descending, offset, limit, with_note, .. } = *self.filter;
        let is_by_time = order == Order::Time;
        let other_index_is_narrower = with_note
            || self.key.is_some()
            || if is_by_time { !self.prefix.is_empty() } else { self.has_window() };
        let most = offset.saturating_add(limit);
        let matches = match order {
            _ if total <= EXACT_TOTAL && other_index_is_narrower => self.any_matches(usize::MAX),
            Order::Created => self.any_matches(usize::MAX),
            Order::Name => self.first_names("true", descending, most),
            _ => self.first_of_each_group(is_by_time, descending, most),
        };
        let columns = if order == Order::Name { "name" } else { SORTED };
        self.summaries_sql(&self.with_active(matches, columns, "true"))
    }

    /// Counts the active runs of the sessions in the fifth parameter.
    pub(crate) fn active_counts_sql(&self) -> String {
        let active = self.active(self.filter.reported);
        format!("select session, kind, count(*) as runs from ({active}) t group by 1, 2")
    }

    /// Selects the summaries of a page of those runs.
    pub(crate) fn active_page_sql(&self) -> String {
        self.summaries_sql(&self.active(self.filter.reported))
    }

    /// Selects the groups of `ActiveRuns::reported`.
    pub(crate) fn reported_sql(&self) -> String {
        format!(
            "select {SUMMARY}, runs from (
                select min(name) as found, count(*) as runs from ({}) r
                group by session, kind, {STATE}, report->>'reason', report->>'parked' is null, report->>'needs_you'
            ) g, lateral (select * from handover.tasks where name = found limit 1) t order by name",
            self.active(true)
        )
    }

    /// The indexes for listings have no active runs, so this search reads `tasks_kept`.
    fn active(&self, reported: bool) -> String {
        let runs = match reported {
            true => format!("coalesce(keeper, owner) = any ($5) and {REPORT} is not null"),
            false => format!("keeper = any ($5) and {STATE} is null"),
        };
        let parked =
            self.filter.parked.map(|it| format!("and ({REPORT}->>'parked' is not null) = {it}"));
        let kept = format!(
            "stage = 'started' and wake_at is null and {runs} {}",
            parked.unwrap_or_default()
        );
        let group = self.group_condition("kind", IS_ATTACHED);
        let conditions = [vec![kept, group], self.row_conditions()].concat().join(" and ");
        format!(
            "select {SORTED}, coalesce(keeper, owner) as session, report from handover.tasks where {conditions}"
        )
    }

    /// Sorts the matches, and selects the summaries of the page.
    fn summaries_sql(&self, matches: &str) -> String {
        let Filter { order, descending, offset, limit, .. } = *self.filter;
        let key = match order {
            Order::Kind => Some("kind".to_owned()),
            Order::State => {
                let names = STATES.map(|(_, name)| name).join(",");
                Some(format!("coalesce(array_position('{{{names}}}'::text[], {STATE}), 0)"))
            }
            Order::Created => Some("substr(uuid_send(run), 1, 6)".to_owned()),
            Order::Time => Some(TIME.to_owned()),
            _ => None,
        };
        let direction = if descending { "desc" } else { "asc" };
        let key = key.map(|key| format!("{key} {direction}, ")).unwrap_or_default();
        let (limit, offset) = (signed(limit as u64), signed(offset as u64));
        format!(
            "select {SUMMARY} from unnest(array(
                select name from ({matches}) m order by {key}name {direction} limit {limit} offset {offset}
            )) with ordinality page (found, at), lateral (select * from handover.tasks where name = found limit 1) t
            order by at"
        )
    }

    /// Applies a versioned command. One snapshot has the listed and the active runs, so a run that
    /// wakes or falls asleep meanwhile is found exactly once.
    pub(crate) fn command_sql(&self, op: &str, retention_s: f64, newest_epoch: i64) -> String {
        let matches = |most| {
            let (first, order) = (self.first_names("true", false, most), index_order(false, false));
            // Otherwise each batch would look for the children of every active run after it.
            let last = format!("select name from first_listed {order} offset {most} - 1 limit 1");
            let in_batch = format!("name ~<=~ coalesce(({last}), name)");
            let names = self.with_active("select name from first_listed".into(), "name", &in_batch);
            format!(
                "with first_listed as materialized ({first}) select name from ({names}) n {order} limit {most}"
            )
        };
        self.change_sql(matches, (op, retention_s, newest_epoch))
    }

    /// Adds the active matches if the filter asks for them. They are in no index for listings, but
    /// there are only as many active runs as the nodes have tasks.
    fn with_active(&self, listed: String, columns: &str, also: &str) -> String {
        let mut group = vec![also.to_owned(), self.group_condition("kind", IS_ATTACHED)];
        match self.filter {
            Filter { with_active: true, .. } => {}
            Filter { with_parents: true, .. } => {
                group.push("handover.has_children(name, run)".into());
            }
            _ => return listed,
        }
        let conditions = [group, self.row_conditions()].concat().join(" and ");
        format!(
            "select {columns} from ({listed}) listed union all select {columns} from (
                select {SORTED}, limit_key, error, dismissed, not_before, wake_at, undo from handover.tasks
                where stage = 'started' and wake_at is null and keeper is not null offset 0
            ) active where not paused and quarantine is null and left(kind, 9) <> 'handover' || '.' and {conditions}"
        )
    }

    /// Calls `handover.command_all` with the first matches. One match beyond the limit shows whether
    /// another call is needed.
    fn change_sql(
        &self,
        matches: impl FnOnce(usize) -> String,
        (op, retention_s, newest_epoch): (&str, f64, i64),
    ) -> String {
        let limit = self.filter.limit.min(i32::MAX as usize - 1);
        let matches = matches(limit + 1);
        format!(
            "select applied.*, case when cardinality(names) > {limit} then names[{limit}] end as last from (
                select array_agg(name) as names, array_agg(run) as runs, array_agg({STATE}) as states
                from ({matches}) m (found), lateral (select {SORTED} from handover.tasks where name = found limit 1) t
            ) found, handover.command_all('{op}', {retention_s} * interval '1 second', names[:{limit}], runs[:{limit}],
                states[:{limit}], {newest_epoch}) applied"
        )
    }

    /// Selects up to `most` matches, through the index that is likely to be the narrowest.
    fn any_matches(&self, most: usize) -> String {
        let most = signed(most as u64);
        if self.filter.with_note {
            return format!(
                "select {SORTED} from handover.tasks where {} limit {most}",
                self.whole_condition()
            );
        }
        let order = match self.key {
            Some(_) => BY_KEY.to_owned(),
            None => index_order(self.prefix.is_empty(), false),
        };
        let mut conditions = self.row_conditions();
        conditions.retain(|it| Some(it) != self.key_condition().as_ref());
        let (groups, rows) = (self.groups(), rows_of_group(conditions));
        format!(
            "select t.* from ({groups}) g, lateral (select {SORTED} {rows} {order} offset 0) t limit {most}"
        )
    }

    /// Selects the first `most` matches of each group, by time or by name.
    fn first_of_each_group(&self, by_time: bool, descending: bool, most: usize) -> String {
        let (groups, rows) = (self.likely_groups(by_time), rows_of_group(self.row_conditions()));
        let (order, most) = (index_order(by_time, descending), signed(most as u64));
        format!(
            "select t.* from ({groups}) g, lateral (select {SORTED} {rows} {order} limit {most}) t"
        )
    }

    /// Selects the first `most` names, in order. Names often begin with their kind, so the search
    /// visits the groups by their first names, and reads none beyond the last name that it has.
    fn first_names(&self, also: &str, descending: bool, most: usize) -> String {
        let (groups, most) = (self.likely_groups(false), most.min(i32::MAX as usize));
        let (order, reverse) = (index_order(false, descending), index_order(false, !descending));
        let up_to = if descending { "~>=~" } else { "~<=~" };
        let range =
            rows_of_group(self.prefix_condition().into_iter().chain(self.after_condition()));
        let rows = rows_of_group(self.row_conditions());
        format!(
            r#"with recursive visits as materialized (
                select *, row_number() over ({order}) as at from ({groups}) g, lateral (select name {range} {order} limit 1) first
            ), best (at, names) as (
                select 0::bigint, array[]::text[] collate "C"
                union all
                select g.at, array(
                    select name from (
                        select unnest(names) as name
                        union all
                        (select name {rows} and {also}
                            and name {up_to} coalesce(names[{most}], (select name {range} {reverse} limit 1)) {order} limit {most})
                    ) merged {order} limit {most})
                from best join visits g on g.at = best.at + 1 where coalesce(g.name {up_to} names[{most}], true)
            )
            select unnest((select names from best order by at desc limit 1)) as name"#
        )
    }

    /// Selects the groups, except those in which one look into another index finds no match.
    fn likely_groups(&self, by_time: bool) -> String {
        let other = if by_time { self.prefix_condition() } else { self.window_condition() };
        let other = other.map(|it| format!("and {it} {}", index_order(!by_time, false)));
        let looks = self.key.map(|_| BY_KEY.to_owned()).into_iter().chain(other);
        let mut parts = vec![self.groups()];
        parts.extend(
            looks.map(|look| format!("(select true {} {look} limit 1)", rows_of_group([]))),
        );
        format!("{} offset 0", parts.join(" and "))
    }

    fn groups(&self) -> String {
        let (stages, condition) = (self.stages(), self.group_condition("g.kind", "g.is_attached"));
        // A table may have any number of kinds, so they are searched only if the filter names none.
        let groups = match self.kinds.is_empty() {
            true => format!("handover.task_groups({stages})"),
            false => format!(
                "(select distinct * from unnest({stages}) stage, unnest($2) kind, unnest(array[false, true]) is_attached)"
            ),
        };
        format!("select * from {groups} g where {condition}")
    }

    /// The listed stages that can have matches, as an array in SQL.
    fn stages(&self) -> String {
        let Filter { states, with_note, without_queued, sleeping, .. } = self.filter;
        let wanted = STATES.iter().filter(|(state, _)| states.is_empty() || states.contains(state));
        let stages = wanted.flat_map(|(state, name)| match state {
            State::Waiting if *with_note || *without_queued => vec!["started"],
            State::Waiting => vec!["later", "blocked", "ready", "started"],
            State::Finished | State::Cancelled if *with_note => Vec::new(),
            _ => vec![*name],
        });
        let stages =
            stages.filter(|it| *sleeping != Some(true) || ["started", "later"].contains(it));
        format!("'{{{}}}'::text[]", stages.collect::<Vec<_>>().join(","))
    }

    /// The condition for a search without groups. It matches none of their indexes.
    fn whole_condition(&self) -> String {
        let stage = format!("array_position({}, {STAGE}) > 0", self.stages());
        let group = format!("coalesce({}, false)", self.group_condition("kind", IS_ATTACHED));
        [vec![stage, group], self.row_conditions()].concat().join(" and ")
    }

    fn group_condition(&self, kind: &str, is_attached: &str) -> String {
        let omits_children = self.filter.folded && !self.prefix.contains('~');
        format!(
            "(cardinality($2) = 0 or {kind} = any ($2)) and not ({omits_children} and {is_attached})"
        )
    }

    /// The conditions in which the runs of one group may differ.
    fn row_conditions(&self) -> Vec<String> {
        let Filter { with_note, without_dismissed, sleeping, folded, .. } = *self.filter;
        let note = "(paused or error is not null) and coalesce(quarantine, error, '') <> ''";
        let below_prefix = "not handover.is_attached(substr(name, length($1) + 1))";
        let conditions = [
            self.prefix_condition(),
            self.key_condition(),
            self.window_condition(),
            self.after_condition(),
            with_note.then(|| note.to_owned()),
            without_dismissed.then(|| "not (dismissed and stage = 'failed')".to_owned()),
            self.filter
                .failed_only_with_undos
                .then(|| "(stage <> 'failed' or undo is not null or handover.has_open_descendants(name, run))".to_owned()),
            sleeping.map(|it| {
                format!("handover.is_sleeping(stage, paused, not_before, wake_at) = {it}")
            }),
            (folded && self.prefix.contains('~')).then(|| below_prefix.to_owned()),
        ];
        conditions.into_iter().flatten().collect()
    }

    /// The planner turns a constant prefix into a range of an index.
    fn prefix_condition(&self) -> Option<String> {
        let like = r"name like replace(replace(replace($1, E'\\', E'\\\\'), '%', E'\\%'), '_', E'\\_') || '%'";
        (!self.prefix.is_empty()).then(|| like.to_owned())
    }

    fn after_condition(&self) -> Option<String> {
        self.after.map(|_| "name ~>~ $4".to_owned())
    }

    fn key_condition(&self) -> Option<String> {
        self.key.map(|_| "limit_key = $3".to_owned())
    }

    fn window_condition(&self) -> Option<String> {
        let since = self.filter.since_ms.map_or(0, signed);
        let until = self.filter.until_ms.map_or(i64::MAX, signed);
        self.has_window().then(|| format!("{TIME} >= {since} and {TIME} < {until}"))
    }

    const fn has_window(&self) -> bool {
        self.filter.since_ms.is_some() || self.filter.until_ms.is_some()
    }
}

/// The clauses `from` and `where` for the rows of the group `g` that meet the conditions.
fn rows_of_group(conditions: impl IntoIterator<Item = String>) -> String {
    let group = format!(
        r#"{STAGE} = g.stage collate "C" and kind = g.kind collate "C" and {IS_ATTACHED} = g.is_attached"#
    );
    let all: Vec<_> = std::iter::once(group).chain(conditions).collect();
    format!("from handover.tasks where {}", all.join(" and "))
}

/// An order that only one index provides, which leaves the planner no choice.
fn index_order(by_time: bool, descending: bool) -> String {
    let (direction, operator) = if descending { ("desc", "~>~") } else { ("asc", "~<~") };
    match by_time {
        true => format!("order by {TIME} {direction}, name using {operator}"),
        false => format!("order by name using {operator}"),
    }
}
