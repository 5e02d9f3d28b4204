//! Exit codes, and the errors that lead to them.

use std::process::ExitCode;

use serde::Serialize;

/// The exit codes. Scripts rely on the numbers; from 69 on they are those of sysexits.h.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Done = 0,
    Failed = 1,
    Usage = 2,
    NeedsYou = 3,
    NotFound = 4,
    Uncertain = 5,
    Unreachable = 69,
    NotNow = 75,
    Forbidden = 77,
    BadConfiguration = 78,
}

impl Code {
    pub(crate) const fn needs_you(yes: bool) -> Self {
        if yes { Self::NeedsYou } else { Self::Done }
    }
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(code as u8)
    }
}

/// An error, in the form that the router's errors have in JSON.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Failure {
    #[serde(skip)]
    pub(crate) code: Code,
    /// One word for programs.
    pub(crate) error: String,
    /// The fault, and the next step.
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: Code, error: &str, message: impl Into<String>) -> Self {
        Self { code, error: error.into(), message: message.into() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Code::Usage, "usage", message)
    }

    pub(crate) fn is_older_release(&self) -> bool {
        self.error == "older_release"
    }

    /// Whether a command that waits should ask again: nodes come and go in a deploy.
    pub(crate) const fn may_pass(&self) -> bool {
        matches!(self.code, Code::Unreachable | Code::Uncertain)
    }
}

pub(crate) type Outcome = Result<Code, Failure>;
