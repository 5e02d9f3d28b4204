//! A call is answered by who serves the name, and by nobody else; or its caller is told what became of it.

use handover::errors::MailError;

use super::{Circumstances, Invariant, Verdict};

/// Looks at every call whose caller was told for certain what became of it.
pub(super) fn judge(verdict: &mut Verdict, around: &Circumstances<'_>) {
    for (question, call) in &around.told.calls {
        let Some((name, came)) = &call.came else { continue };
        let holds = match came {
            Ok((by, to)) => by == name && to == question && call.served,
            Err(MailError::NotFound { .. } | MailError::Moved { .. } | MailError::Full { .. }) => {
                !call.served
            }
            // All speak of the same types here.
            Err(MailError::Refused { .. }) => false,
            // Whether it was served is not known, as each of these says.
            Err(_) => continue,
        };
        verdict.check(Invariant::N1, holds, || {
            let served = if call.served { "served" } else { "not served" };
            format!("{name} was asked {question}, which was {served}, and {came:?} came")
        });
    }
}
