//! Keeps the inputs of a flow's children, so that each input finds its own child again.

use serde::{Deserialize, Serialize};

use super::call::Options;
use super::engine::State;
use super::journal::{Misfit, Stage};
use crate::task::inputs::{Fingerprint, Matching, Unmatched};

/// The inputs of a call of `child` or `children`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inputs {
    /// By the number of the child.
    #[serde(rename = "f")]
    fingerprints: Vec<Fingerprint>,
    /// The operator has accepted that the inputs differ.
    #[serde(rename = "w", default, skip_serializing_if = "std::ops::Not::not")]
    is_waived: bool,
}

/// A single child whose call now has another input.
pub(super) struct Displaced {
    path: String,
    /// The child's kind, and the content of the input with which it began.
    input: (&'static str, u64),
}

impl State {
    /// Notes the inputs of a call that is about to begin. The commit of its entry carries them.
    fn note_inputs(&mut self, call: &Options, inputs: &[Fingerprint]) {
        let is_skipped = call.is_added && self.journal.has_passed(&call.path);
        if self.journal.get(&call.path).is_none() && !self.journal.is_undoing() && !is_skipped {
            let new = || Inputs { fingerprints: inputs.to_vec(), is_waived: false };
            self.journal.inputs.entry(call.path.clone()).or_insert_with(new);
        }
    }

    /// Matches the inputs of `children`, unless the call will neither run nor return outputs.
    pub(super) fn match_call(
        &mut self,
        call: &Options,
        inputs: &[Fingerprint],
    ) -> Result<Matching, Misfit> {
        self.note_inputs(call, inputs);
        match (self.journal.stage(&call.path), self.journal.is_undoing()) {
            (Some(Stage::Done(_)), _) | (None | Some(Stage::Begun(_)), false) => {
                self.match_children(&call.path, inputs)
            }
            _ => Ok(Matching::new(&[], inputs)),
        }
    }

    /// A call that 0.3.0 has begun or continued has no stored inputs, and joins by position.
    pub(super) fn match_children(
        &mut self,
        path: &str,
        inputs: &[Fingerprint],
    ) -> Result<Matching, Misfit> {
        let is_done = matches!(self.journal.stage(path), Some(Stage::Done(_)));
        let is_open = !is_done && !self.journal.is_undoing();
        let Some(stored) = self.journal.inputs.get_mut(path) else {
            return Ok(Matching::new(&[], inputs));
        };
        let earlier = Vec::from_iter(stored.fingerprints.iter().copied().map(Some));
        let matching = Matching::new(&earlier, inputs);
        // An open call may leave no gap in its children, and a finished one has no further output.
        let may_resume = match (is_open, is_done) {
            (true, _) => matching.is_within(inputs.len()),
            (_, true) => matching.is_within(earlier.len()) || !matching.has_moved(),
            _ => true,
        };
        let needs_waiver = matching.is_doubtful && !stored.is_waived;
        if !may_resume || (needs_waiver && !self.cx.shared().accepts_loss) {
            return Err(Unmatched { key: path.to_owned(), may_resume }.into());
        }
        stored.is_waived |= needs_waiver;
        let mut has_changed = needs_waiver;
        if is_open {
            matching.warn_of_changes(path);
            let now = matching.by_child(inputs.to_vec());
            let content = |it: &Fingerprint| it.content;
            has_changed |= now.iter().map(content).ne(stored.fingerprints.iter().map(content));
            stored.fingerprints = now;
        }
        self.has_changed |= has_changed;
        self.needs_ack |= has_changed;
        Ok(matching)
    }

    /// Refuses a single child whose input has moved here from another child's name.
    pub(super) fn check_child(
        &mut self,
        call: &Options,
        kind: &'static str,
        input: Fingerprint,
    ) -> Result<(), Misfit> {
        let stored = self.journal.inputs.get(&call.path);
        let earlier = stored.and_then(|it| Some(it.fingerprints.first()?.content));
        if earlier == Some(input.content) || stored.is_some_and(|it| it.is_waived) {
            return Ok(());
        }
        if let Some(other) = self.displaced.iter().find(|it| it.input == (kind, input.content)) {
            if !self.cx.shared().accepts_loss {
                return Err(Misfit::MovedInput { from: other.path.clone(), to: call.path.clone() });
            }
            self.journal.inputs.entry(other.path.clone()).and_modify(|it| it.is_waived = true);
            self.has_changed = true;
        }
        let displaced = |content| Displaced { path: call.path.clone(), input: (kind, content) };
        self.displaced.extend(earlier.map(displaced));
        self.note_inputs(call, &[input]);
        Ok(())
    }
}
