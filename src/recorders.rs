//! Records each metric through two versions of the crate `metrics`. Each version has a recorder of its own,
//! and a service installs the one that its exporter needs.

/// Makes the handle of each version from the same name and labels.
macro_rules! handles {
    ($kind:ident, $name:literal $(, $label:literal => $value:expr)* $(,)?) => {{
        let labels: &[(&'static str, ::std::borrow::Cow<'static, str>)] = &[$(($label, $value.into())),*];
        (::metrics::$kind!($name, labels), ::metrics_025::$kind!($name, labels))
    }};
}

macro_rules! counter {
    ($($all:tt)*) => { $crate::recorders::Counter($crate::recorders::handles!(counter, $($all)*)) };
}

macro_rules! gauge {
    ($($all:tt)*) => { $crate::recorders::Gauge($crate::recorders::handles!(gauge, $($all)*)) };
}

macro_rules! histogram {
    ($($all:tt)*) => { $crate::recorders::Histogram($crate::recorders::handles!(histogram, $($all)*)) };
}

/// Takes the name of one of the crate's `describe_` macros, and of a unit.
macro_rules! describe {
    ($kind:ident, $name:literal, $unit:ident, $text:literal $(,)?) => {{
        ::metrics::$kind!($name, ::metrics::Unit::$unit, $text);
        ::metrics_025::$kind!($name, ::metrics_025::Unit::$unit, $text);
    }};
}

pub(crate) use {counter, describe, gauge, handles, histogram};

pub(crate) struct Counter(pub(crate) (metrics::Counter, metrics_025::Counter));

pub(crate) struct Gauge(pub(crate) (metrics::Gauge, metrics_025::Gauge));

pub(crate) struct Histogram(pub(crate) (metrics::Histogram, metrics_025::Histogram));

impl Counter {
    pub(crate) fn increment(&self, by: u64) {
        self.0.0.increment(by);
        self.0.1.increment(by);
    }

    pub(crate) fn absolute(&self, value: u64) {
        self.0.0.absolute(value);
        self.0.1.absolute(value);
    }
}

impl Gauge {
    pub(crate) fn set(&self, value: impl metrics::IntoF64) {
        let value = value.into_f64();
        self.0.0.set(value);
        self.0.1.set(value);
    }
}

impl Histogram {
    pub(crate) fn record(&self, value: impl metrics::IntoF64) {
        let value = value.into_f64();
        self.0.0.record(value);
        self.0.1.record(value);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Defines a recorder of a version, which adds up the counters that have the label `kind="k"`.
    macro_rules! recorder {
        ($name:ident, $version:ident) => {
            #[derive(Default)]
            struct $name(Arc<AtomicU64>);

            const _: () = {
                use $version::{
                    Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, SharedString, Unit,
                };

                impl $version::Recorder for $name {
                    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
                    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
                    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
                    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
                        assert!(key.labels().eq([&Label::new("kind", "k")]));
                        Counter::from_arc(self.0.clone())
                    }
                    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
                        Gauge::noop()
                    }
                    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
                        Histogram::noop()
                    }
                }
            };
        };
    }

    recorder!(Older, metrics);
    recorder!(Newer, metrics_025);

    #[test]
    fn a_recorder_of_each_version_gets_a_metric_once() {
        let (older, newer) = (Older::default(), Newer::default());
        let count = || counter!("handover_test_total", "kind" => "k").increment(3);
        metrics::with_local_recorder(&older, || metrics_025::with_local_recorder(&newer, count));
        assert_eq!([older.0, newer.0].map(|it| it.load(Ordering::Relaxed)), [3, 3]);
    }
}
