//! Conversions between [`Error`] and the errors that have no type: `anyhow::Error` and boxes.

use std::any::Any;
use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;

use super::{Class, Error};

type Boxed = Box<dyn StdError + Send + Sync>;

impl Error {
    /// Converts an `anyhow::Error` or a `Box<dyn std::error::Error + Send + Sync>`, which `?` cannot
    /// convert because they do not implement [`std::error::Error`].
    ///
    /// The result keeps the causes, and [`Error::downcast_ref`] finds the original error. It is
    /// retryable, unless it began as an `Error` of this crate: that stays fatal,
    /// [delayed](Error::retry_after) or [moved](Error::is_moved), also under added context.
    ///
    /// In the other direction, `?` is enough.
    ///
    /// ```
    /// use handover::{Classify, Error};
    ///
    /// fn parse(text: &str) -> anyhow::Result<u64> {
    ///     Ok(text.parse().fatal()?) // from `handover::Error`
    /// }
    /// fn step() -> handover::Result<u64> {
    ///     Ok(parse("seven").map_err(Error::other)? + 1) // and back
    /// }
    /// assert!(step().unwrap_err().is_fatal());
    /// ```
    pub fn other(mut error: impl Into<Box<dyn StdError + Send + Sync>> + 'static) -> Self {
        // The box that anyhow makes would hide the type of the error inside.
        Self::of(match (&mut error as &mut dyn Any).downcast_mut::<anyhow::Error>() {
            Some(anyhow) => Box::new(Anyhow(std::mem::replace(anyhow, anyhow::Error::msg("")))),
            None => error.into(),
        })
    }

    /// An error with the class of the outermost [`Error`] that `source` carries, or else retryable.
    pub(super) fn of(source: Boxed) -> Self {
        let class = carried(&*source).map_or(Class::Retry, |inner| inner.class);
        Self { class, source }
    }
}

/// Finds an error of the type `E` in the `source` of an [`Error`].
pub(super) fn downcast<'a, E: StdError + 'static>(
    source: &'a (dyn StdError + 'static),
) -> Option<&'a E> {
    let in_anyhow = || source.downcast_ref::<Anyhow>()?.find();
    source.downcast_ref().or_else(in_anyhow).or_else(|| carried(source)?.downcast_ref())
}

fn carried<'a>(source: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    let found = source.downcast_ref().map_or_else(|| find(source), Anyhow::find);
    found.map(|Carried(error)| error)
}

/// Searches an error and its first causes. The limit ends a chain that leads back to itself.
fn find<'a, E: StdError + 'static>(first: &'a (dyn StdError + 'static)) -> Option<&'a E> {
    let mut chain = successors(Some(first), |error| (*error).source()).take(64);
    chain.find_map(|error| error.downcast_ref())
}

/// An `anyhow::Error` as the source of an [`Error`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Anyhow(anyhow::Error);

impl Anyhow {
    fn find<E: StdError + 'static>(&self) -> Option<&E> {
        // anyhow wraps a box in a type of its own, which hides the error in the box.
        let in_box = self.0.downcast_ref::<Boxed>().and_then(|boxed| find(&**boxed));
        in_box.or_else(|| find(&*self.0))
    }
}

/// An [`Error`] inside another kind of error, with the message and the causes of its source.
struct Carried(Error);

impl fmt::Display for Carried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.source, f)
    }
}

/// `main` prints a boxed error this way, so it has all causes.
impl fmt::Debug for Carried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl StdError for Carried {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.source()
    }
}

/// [`Error::other`] converts it back.
impl From<Error> for anyhow::Error {
    fn from(error: Error) -> Self {
        Self::new(Carried(error))
    }
}

/// [`Error::other`] converts it back.
impl From<Error> for Box<dyn StdError + Send + Sync> {
    fn from(error: Error) -> Self {
        Box::new(Carried(error))
    }
}

impl From<Error> for Box<dyn StdError> {
    fn from(error: Error) -> Self {
        Box::new(Carried(error))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io;
    use std::time::Duration;

    use anyhow::{Context, anyhow};

    use super::*;
    use crate::Classify;

    #[derive(Debug, thiserror::Error)]
    #[error("declined")]
    struct Declined(#[source] io::Error);

    #[derive(Debug, thiserror::Error)]
    #[error("in the shop")]
    struct Shop(#[source] Boxed);

    fn declined() -> Declined {
        Declined(io::Error::other("no funds"))
    }

    #[test]
    fn anyhow_and_boxes_keep_their_causes_and_their_type() {
        let with_context = Err::<(), _>(declined()).context("charging").unwrap_err();
        for (error, text) in [
            (Error::other(anyhow!(declined())), "declined: no funds"),
            (Error::other(Boxed::from(declined())), "declined: no funds"),
            (Error::other(anyhow!(Boxed::from(declined()))), "declined: no funds"),
            (Error::other(with_context), "charging: declined: no funds"),
        ] {
            assert_eq!((error.to_string().as_str(), error.class), (text, Class::Retry));
            assert!(error.downcast_ref::<Declined>().is_some(), "{text}");
        }
    }

    #[test]
    fn a_round_trip_keeps_the_class_the_causes_and_the_type() {
        let trips: [fn(Error) -> Error; 6] = [
            |error| Error::other(anyhow::Error::from(error)),
            |error| Error::other(anyhow::Error::from(error).context("context")),
            |error| Error::other(Boxed::from(error)),
            |error| Error::other(anyhow!(Boxed::from(error))),
            |error| Error::other(anyhow!(Boxed::from(error)).context("context")),
            |error| Shop(error.into()).into(),
        ];
        let delayed = Class::RetryAfter(Duration::from_secs(30));
        for class in [Class::Retry, Class::Fatal, Class::Moved, delayed] {
            for (first, second) in trips.iter().flat_map(|first| trips.map(|it| (first, it))) {
                let error = second(first(Error { class, source: Box::new(declined()) }));
                assert_eq!(error.class, class, "{error}");
                assert!(error.to_string().ends_with("declined: no funds"), "{error}");
                assert!(error.downcast_ref::<Declined>().is_some(), "{error}");
            }
        }
    }

    #[test]
    fn the_last_classification_counts_through_a_round_trip() {
        let fatal = Error::other(anyhow::Error::from(Error::fatal("no")).context("context"));
        let retryable = Err::<(), _>(fatal).retryable().unwrap_err();
        assert!(!Error::other(anyhow::Error::from(retryable)).is_fatal());
    }

    #[test]
    fn main_prints_each_cause_once() {
        let error = || Error::from(declined());
        assert_eq!(format!("{:#}", anyhow::Error::from(error())), "declined: no funds");
        assert_eq!(format!("{:?}", Box::<dyn StdError>::from(error())), "declined: no funds");
    }
}
