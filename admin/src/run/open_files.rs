//! The limit of open files. It is often 1,024, and a node alone accepts 2,048 streams.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limits to try. macOS refuses more than 10,240, whatever its hard limit says.
const WANTED: [u64; 2] = [65_536, 10_240];
/// The node's streams, and as many again for requests and files.
const ENOUGH: u64 = 4096;

pub(super) fn raise_limit() {
    let Rlimit { current: Some(mut limit), maximum } = getrlimit(Resource::Nofile) else { return };
    for wanted in WANTED.map(|wanted| wanted.min(maximum.unwrap_or(wanted))) {
        let raised = Rlimit { current: Some(wanted), maximum };
        if wanted > limit && setrlimit(Resource::Nofile, raised).is_ok() {
            limit = wanted;
        }
    }
    if limit < ENOUGH {
        tracing::warn!(target: "handover::admin", "this process may open only {limit} files, so connections can fail under load: raise the hard limit to {ENOUGH} or more, with LimitNOFILE or `ulimit -n`");
    }
}
