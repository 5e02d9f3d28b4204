//! The schema's name, and its SQL under that name.

use std::borrow::Cow;
use std::sync::Arc;

use crate::Error;

/// The SQL migrations of the schema `handover`, one per version, starting with version 1.
///
/// [`Postgres::connect`](crate::Postgres::connect) applies the missing migrations. For your own
/// migration tool, prefer [`Schema::migrations`].
pub const MIGRATIONS: &[&str] = &[
    include_str!("../sql/1.sql"),
    include_str!("../sql/2.sql"),
    include_str!("../sql/3.sql"),
    include_str!("../sql/4.sql"),
];

const DEFAULT: &str = "handover";
/// This statement needs the right to create schemas even if the schema exists.
const CREATE: &str = "create schema if not exists handover;";

/// The Postgres schema that holds one cluster's tables and functions. Default: `handover`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema(Arc<str>);

impl Default for Schema {
    fn default() -> Self {
        Self(DEFAULT.into())
    }
}

impl Schema {
    /// Names a schema. Its SQL functions are then called `NAME.start`, `NAME.cancel` and so on.
    ///
    /// # Errors
    /// The name is not 1 to 63 lowercase ASCII letters, digits and `_`, or begins with a digit or
    /// `pg_`.
    pub fn new(name: &str) -> Result<Self, Error> {
        let is_letter = |c: char| c.is_ascii_lowercase() || c == '_';
        let is_valid = name.len() <= 63
            && name.starts_with(is_letter)
            && !name.starts_with("pg_")
            && name.chars().all(|c| is_letter(c) || c.is_ascii_digit());
        is_valid.then(|| Self(name.into())).ok_or_else(|| Error::SchemaName(name.to_owned()))
    }

    /// Returns the SQL of each version, starting with version 1, for your own migration tool. Apply
    /// each text in one transaction. The program `handover-schema` prints the same SQL.
    pub fn migrations(&self) -> Vec<String> {
        let quoted = self.quoted();
        let create = format!(
            "do $$ begin if to_regnamespace('{quoted}') is null then create schema {quoted}; end if; end $$;"
        );
        let channel = format!("pg_notify('{}',", self.0);
        let adapt = |sql: &&str| {
            self.sql(sql).replace(CREATE, &create).replace("pg_notify('handover',", &channel)
        };
        MIGRATIONS.iter().map(adapt).collect()
    }

    /// Rewrites SQL that is written for the default schema.
    pub(crate) fn sql<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        match &*self.0 {
            DEFAULT => sql.into(),
            _ => sql.replace("handover.", &format!("{}.", self.quoted())).into(),
        }
    }

    /// The name as an identifier. It may be a keyword, such as `order`.
    pub(crate) fn quoted(&self) -> String {
        format!("\"{}\"", self.0)
    }
}
