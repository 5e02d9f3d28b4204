//! The error a task's code returns, and whether trying again can help.

mod foreign;

use std::any::Any;
use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use crate::rules::limits;

/// The result type of a task's code. Its [`Error`] says whether the step should be retried.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a failed step. The `?` operator converts any [`std::error::Error`] into a retryable
/// `Error`. Use [`Classify`] to make an error fatal. For an `anyhow::Error` or a boxed error, write
/// `.map_err(Error::other)?`. In the other direction, `?` is enough.
///
/// A retryable error discards the step's changes to the state, and the step is repeated after the
/// delay that the task's [`Retry`](crate::Retry) policy sets. A fatal error fails the run. The last
/// state of a failed run is kept, and
/// [`Handle::retry`](crate::Handle::retry) resumes from that state. A handover is not an error, and
/// uses up no attempt.
///
/// ```
/// use handover::{Classify, Error, Result};
///
/// fn parse(text: &str) -> Result<u64> {
///     if text.is_empty() {
///         return Err(Error::retry("nothing has arrived yet"));
///     }
///     text.parse().fatal() // no later attempt will parse it
/// }
/// assert!(!parse("").unwrap_err().is_fatal());
/// assert!(parse("seven").unwrap_err().is_fatal());
/// ```
///
/// This type does not implement [`std::error::Error`], because that would conflict with the
/// conversion from all other errors. `Display` and `Debug` both print the whole chain of causes.
pub struct Error {
    class: Class,
    source: Box<dyn StdError + Send + Sync>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Retry,
    RetryAfter(Duration),
    /// The failures in a row of a flow's item, and the delay before its next attempt.
    Counted(u32, Duration),
    /// An actor has dealt with it, so the task loop only rolls the step back.
    Contained,
    Fatal,
    Stuck,
    Unreadable,
    Moved,
}

/// [`Error::retry_after`] spends no attempt, so only this minimum prevents a busy loop.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);

impl Error {
    /// Creates a retryable error, for a failure that may be temporary.
    pub fn retry(message: impl Into<String>) -> Self {
        Self::new(Class::Retry, message.into())
    }

    /// Repeats the step after `delay`, without using up an attempt of [`Retry`](crate::Retry). Use
    /// it for a response such as "429, try again in 30 s". A delay under 100 ms counts as 100 ms.
    ///
    /// As with any error, the step's changes to the state are discarded, and the step keeps its
    /// number. [`Step::Wait`](crate::Step::Wait) keeps the changes and begins the next step
    /// instead.
    ///
    /// A drain, a pause or a cancellation does not wait for the delay. After a move, or a pause
    /// and a resume, the delay continues. Only [`Task::run_timeout`](crate::Task::run_timeout) limits
    /// how long a task can repeat a step this way.
    ///
    /// A crash can lose a delay of under 10 s.
    ///
    /// ```
    /// # use handover::{Error, Result};
    /// # use std::time::Duration;
    /// fn check(status: u16, retry_after: Duration) -> Result<()> {
    ///     match status {
    ///         200 => Ok(()),
    ///         429 => Err(Error::retry_after(retry_after)),
    ///         503 => Err(Error::retry_after_because(retry_after, "the provider is in maintenance")),
    ///         _ => Err(Error::retry(format!("the provider answered {status}"))),
    ///     }
    /// }
    /// ```
    pub fn retry_after(delay: Duration) -> Self {
        Self::retry_after_because(delay, "the step returned `Error::retry_after`")
    }

    /// Like [`Error::retry_after`], with a cause that `handover why` shows. The cause is a string
    /// or another error.
    pub fn retry_after_because(
        delay: Duration,
        cause: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> Self {
        Self { class: Class::RetryAfter(delay.max(MIN_RETRY_AFTER)), source: cause.into() }
    }

    /// The delay of [`Error::retry_after`]; none for all other errors.
    pub(crate) const fn requested_delay(&self) -> Option<Duration> {
        match self.class {
            Class::RetryAfter(delay) => Some(delay),
            _ => None,
        }
    }

    /// A failure that a flow has counted for one of its items. The task loop adopts the count and
    /// the delay.
    pub(crate) fn counted(message: String, failures: u32, delay: Duration) -> Self {
        Self::new(Class::Counted(failures, delay), message)
    }

    /// The failures and the delay of [`Error::counted`].
    pub(crate) const fn count(&self) -> Option<(u32, Duration)> {
        match self.class {
            Class::Counted(failures, delay) => Some((failures, delay)),
            _ => None,
        }
    }

    /// Creates a fatal error, which fails the run without another attempt.
    ///
    /// The last state is kept. After you have fixed the cause,
    /// [`Handle::retry`](crate::Handle::retry) resumes from that state.
    pub fn fatal(message: impl Into<String>) -> Self {
        Self::new(Class::Fatal, message.into())
    }

    /// An error that every attempt of this build would meet, and that is no result of the task: it is
    /// parked with its last kept state.
    pub(crate) fn stuck(error: impl StdError + Send + Sync + 'static) -> Self {
        Self { class: Class::Stuck, source: Box::new(error) }
    }

    /// This build cannot continue from the task's state. The task goes to a build that can.
    pub(crate) fn unreadable(error: impl StdError + Send + Sync + 'static) -> Self {
        Self { class: Class::Unreadable, source: Box::new(error) }
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.class == Class::Unreadable
    }

    pub(crate) fn into_contained(self) -> Self {
        Self { class: Class::Contained, ..self }
    }

    pub(crate) fn is_contained(&self) -> bool {
        self.class == Class::Contained
    }

    /// Makes a retryable error use up no attempt.
    pub(crate) fn into_uncounted(self) -> Self {
        match self.class {
            Class::Retry => Self { class: Class::RetryAfter(MIN_RETRY_AFTER), ..self },
            _ => self,
        }
    }

    pub(crate) fn into_fatal(self) -> Self {
        Self { class: Class::Fatal, ..self }
    }

    /// The task runs elsewhere from here on.
    pub(crate) fn moved() -> Self {
        Self::new(
            Class::Moved,
            "the task is being handed over: return this error, and the task resumes on another node from its last checkpoint".into(),
        )
    }

    /// What a panic was about, as a retryable error.
    pub(crate) fn panicked(what: &str, panic: &(dyn Any + Send)) -> Self {
        let text = panic
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no message");
        Self::retry(format!("{what} panicked: {text}"))
    }

    fn new(class: Class, message: String) -> Self {
        Self { class, source: message.into() }
    }

    /// Returns whether this error prevents further attempts. The run then fails, or the task is
    /// parked if its state or output cannot be saved.
    pub fn is_fatal(&self) -> bool {
        self.class == Class::Fatal || self.is_stuck()
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.class == Class::Stuck
    }

    /// Returns whether this is the error with which [`RunCx::checkpoint`](crate::tasks::RunCx::checkpoint)
    /// or [another wait](crate::Cx#waits-in-a-drain) reports that the task must move or stop.
    pub fn is_moved(&self) -> bool {
        self.class == Class::Moved
    }

    /// Returns the underlying error, if it has the type `E`.
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        foreign::downcast(&*self.source)
    }
}

impl<E: StdError + Send + Sync + 'static> From<E> for Error {
    fn from(error: E) -> Self {
        Self::of(Box::new(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = self.source.to_string();
        let mut cause = self.source.source();
        while let Some(error) = cause {
            let why = error.to_string();
            // Some errors quote their cause themselves.
            if !text.ends_with(&why) {
                text = format!("{text}: {why}");
            }
            cause = error.source();
        }
        f.write_str(&text)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // What `main` returns is printed this way: to say that it may be tried again would mislead there.
        match self.class {
            Class::Retry => write!(f, "{self}"),
            class => write!(f, "{self} ({class:?})"),
        }
    }
}

/// Marks the error of a `Result` as retryable or fatal.
pub trait Classify<T> {
    /// Marks the error as retryable, as `?` does for other error types.
    ///
    /// # Errors
    /// Returns the original error, marked as retryable.
    fn retryable(self) -> Result<T>;

    /// Marks the error as fatal, so that it fails the run.
    ///
    /// # Errors
    /// Returns the original error, marked as fatal.
    fn fatal(self) -> Result<T>;
}

impl<T, E: Into<Error>> Classify<T> for std::result::Result<T, E> {
    fn retryable(self) -> Result<T> {
        self.map_err(|error| Error { class: Class::Retry, ..error.into() })
    }

    fn fatal(self) -> Result<T> {
        self.map_err(|error| error.into().into_fatal())
    }
}

/// The longest text of a task's code in a line of the log, in bytes. An answer of a server can be in it, and come again with
/// each attempt.
const LONGEST: usize = 4096;

/// Text of a task's code for a line of the log: with a line break in it, one error would look like two events.
pub(crate) fn one_line(text: impl fmt::Display) -> String {
    let mut text = text.to_string();
    let len = text.len();
    if len > LONGEST {
        text = limits::clipped(text, LONGEST) + &format!("… ({len} bytes)");
    }
    crate::rules::ids::escaped(&text).into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn text_for_the_log_cannot_reorder_or_break_its_line() {
        assert_eq!(one_line("ü\u{202e}\u{2028}\n"), r"ü\u{202e}\u{2028}\n");
        assert_eq!(
            format!("{:?}", crate::rules::ids::Name::new("a\u{202e}").unwrap()),
            r"a\u{202e}"
        );
    }

    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct Outer(#[source] std::io::Error);

    fn outer() -> Result<(), Outer> {
        Err(Outer(std::io::Error::other("inner")))
    }

    #[test]
    fn a_cause_that_an_error_quotes_itself_is_shown_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot listen: {source}")]
        struct Quotes {
            source: std::io::Error,
        }
        let error = Error::from(Quotes { source: std::io::Error::other("in use") });
        assert_eq!(error.to_string(), "cannot listen: in use");
    }

    #[test]
    fn an_error_with_line_breaks_is_one_line_of_the_log() {
        assert_eq!(one_line("a\nWARN b\tü\u{1b}"), "a\\nWARN b\\tü\\u{1b}");
        assert_eq!(one_line("plain ü"), "plain ü");
        let long = one_line("ü".repeat(1 << 20));
        assert!(long.len() < 5000 && long.ends_with("ü… (2097152 bytes)"), "{}", long.len());
    }

    #[test]
    fn a_converted_error_is_retryable_and_shows_its_causes() {
        fn converts() -> Result<()> {
            outer()?;
            Ok(())
        }
        let error = converts().unwrap_err();
        assert!(!error.is_fatal());
        assert_eq!(error.to_string(), "outer: inner");
        assert!(error.downcast_ref::<Outer>().is_some());
    }

    #[test]
    fn the_last_classification_counts() {
        assert!(outer().fatal().unwrap_err().is_fatal());
        assert!(!outer().fatal().retryable().unwrap_err().is_fatal());
    }

    #[test]
    fn a_panic_keeps_its_message() {
        let literal = std::panic::catch_unwind(|| panic!("literal")).unwrap_err();
        let formatted = std::panic::catch_unwind(|| panic!("number {}", 7)).unwrap_err();
        assert_eq!(Error::panicked("a step", &*literal).to_string(), "a step panicked: literal");
        assert_eq!(Error::panicked("a step", &*formatted).to_string(), "a step panicked: number 7");
    }
}
