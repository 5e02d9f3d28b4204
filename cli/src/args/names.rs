//! The options of `handover names`.

use handover::tasks::Name;

use super::{Watch, count, name};

#[derive(Debug, clap::Args)]
pub(crate) struct NameFilter {
    /// Only the names that begin with this prefix
    pub(crate) prefix: Option<String>,
    /// Only the entries of this kind
    #[arg(long, value_parser = ["name", "lock", "group", "member"])]
    pub(crate) kind: Option<String>,
    /// List the members of this group
    #[arg(long, value_name = "GROUP", value_parser = name, conflicts_with_all = ["prefix", "kind"])]
    pub(crate) members: Option<Name>,
    /// Only the entries in this scope
    #[arg(long, value_parser = name)]
    pub(crate) scope: Option<Name>,
    /// List at most N entries
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = count)]
    pub(crate) limit: usize,
    /// List all matching entries
    #[arg(short, long, conflicts_with = "limit")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) watch: Watch,
}
