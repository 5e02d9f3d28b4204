pub(crate) use metrics::{Histogram, counter, gauge, histogram};
