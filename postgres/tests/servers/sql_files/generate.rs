//! Generates the function part of a migration.
//!
//! This is no parser of SQL. It expects a statement at the start of a line, a body between `$$` and
//! `$$;`, and one function for each name. `functions.rs` lets Postgres check the result.

use std::collections::BTreeMap;

pub(super) const BEGIN: &str = "-- BEGIN GENERATED FUNCTIONS\n";
pub(super) const END: &str = "-- END GENERATED FUNCTIONS\n";

const CREATE: &str = "create function handover.";
const REPLACE: &str = "create or replace function handover.";
const DROP: &str = "drop function handover.";

type Functions<'a> = BTreeMap<&'a str, Function<'a>>;

/// Returns the SQL that turns the functions that `applied` leaves into those that `wanted` defines.
pub(super) fn generate(applied: &str, wanted: &str) -> Result<String, String> {
    let (old, new) = (functions_after(applied)?, functions_after(wanted)?);
    // A drop can break the nodes of the previous release, so a person has to decide on it.
    for (name, function) in &old {
        if new.get(name).map(Function::signature) != Some(function.signature()) {
            return Err(format!(
                "{name} is gone or has another signature, which needs `{DROP}{name};`"
            ));
        }
    }
    let mut changed = new.clone();
    changed.retain(|name, function| old.get(name) != Some(function));
    let mut sql = String::new();
    while !changed.is_empty() {
        let is_ready = |it: &&Function| !changed.keys().any(|other| it.needs(other));
        let Some(&Function { name, header, body }) = changed.values().find(is_ready) else {
            return Err(format!("some of {:?} need each other", changed.keys()));
        };
        sql += &format!("{REPLACE}{name}{header}$${body}$$;\n\n");
        changed.remove(name);
    }
    Ok(sql + &grants(&old, &new))
}

/// A replaced function keeps its rights, so only the added ones need any.
fn grants(old: &Functions, new: &Functions) -> String {
    let rows: Vec<_> = new
        .values()
        .filter(|it| !old.contains_key(it.name) && !it.header.contains("security definer"))
        .map(|Function { name, .. }| {
            let is_called = new.values().any(|other| other.calls(name));
            format!("('handover.{name}', {is_called})")
        })
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    include_str!("grants.sql").replace("ADDED", &rows.join(",\n            "))
}

fn functions_after(mut sql: &str) -> Result<Functions<'_>, String> {
    let mut functions = Functions::new();
    while !sql.is_empty() {
        if let Some(rest) = sql.strip_prefix(CREATE).or_else(|| sql.strip_prefix(REPLACE)) {
            let name = leading_name(rest);
            let mut parts = rest[name.len()..].split("$$");
            match (parts.next(), parts.next(), parts.next()) {
                (Some(header), Some(body), Some(after))
                    if !header.contains('$') && after.starts_with(';') =>
                {
                    functions.insert(name, Function { name, header, body });
                }
                _ => return Err(format!("the body of {name} is not between `$$` and `$$;`")),
            }
        } else if let Some(rest) = sql.strip_prefix(DROP) {
            functions.remove(leading_name(rest));
        }
        sql = sql.split_once('\n').map_or("", |(_, rest)| rest);
    }
    Ok(functions)
}

fn leading_name(sql: &str) -> &str {
    sql.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default()
}

#[derive(Clone, Copy, PartialEq)]
struct Function<'a> {
    name: &'a str,
    /// All between the name and the body.
    header: &'a str,
    body: &'a str,
}

impl Function<'_> {
    /// The parameters and the result, without white space.
    fn signature(&self) -> String {
        self.header.split_whitespace().take_while(|word| *word != "language").collect()
    }

    fn calls(&self, other: &str) -> bool {
        let call = format!("handover.{other}(");
        other != self.name && (self.header.contains(&call) || self.body.contains(&call))
    }

    /// Whether the other function must exist first. PL/pgSQL resolves calls only when they run.
    fn needs(&self, other: &str) -> bool {
        let body = if self.header.contains("language plpgsql") { "" } else { self.body };
        Function { body, ..*self }.calls(other)
    }
}
