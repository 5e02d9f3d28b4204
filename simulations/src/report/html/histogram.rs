//! How durations are spread: bars over a logarithmic axis.

use maud::{Html, html};

use crate::fabric::Nanos;

/// From a millisecond to some twenty minutes: each bar reaches to the square root of two times its beginning.
const BARS: usize = 41;
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 90.0;
const AXIS: f64 = 16.0;
/// What the axis names, in milliseconds.
const MARKS: [(f64, &str); 6] =
    [(1.0, "1 ms"), (10.0, "10"), (100.0, "100"), (1e3, "1 s"), (10e3, "10 s"), (100e3, "100 s")];

/// Draws all durations.
pub(super) fn draw(title: &str, durations: &[Nanos]) -> Html {
    let mut counts = [0u64; BARS];
    for duration in durations {
        if let Some(count) = counts.get_mut(bar(*duration)) {
            *count += 1;
        }
    }
    let most = counts.iter().copied().max().unwrap_or_default();
    let each = WIDTH / BARS as f64;
    html! {
        figure {
            figcaption title="A bar's height is the logarithm of how many there are" {
                (title) ": " (durations.len())
                @if most > 1 { ", " (most) " in the highest bar" }
            }
            svg viewBox=(format!("0 0 {WIDTH} {}", HEIGHT + AXIS)) width=(WIDTH) height=(HEIGHT + AXIS) {
                line.axis x1="0" y1=(HEIGHT) x2=(WIDTH) y2=(HEIGHT) {}
                @for (ms, label) in MARKS {
                    @let x = place(ms) * each;
                    line.axis x1=(x) y1=(HEIGHT) x2=(x) y2=(HEIGHT + 3.0) {}
                    text x=(x + 1.0) y=(HEIGHT + 13.0) { (label) }
                }
                @for (index, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                    // What is rare is to be seen beside what is frequent.
                    @let height = ((*count as f64).ln_1p() / (most as f64).ln_1p() * (HEIGHT - 12.0)).max(2.0);
                    rect.bar x=(index as f64 * each + 0.5) y=(HEIGHT - height) width=(each - 1.0) height=(height) {
                        title { (count) " of " (until(index)) }
                    }
                }
                @if durations.is_empty() { text.none x=(WIDTH / 2.0 - 16.0) y=(HEIGHT / 2.0) { "none" } }
            }
        }
    }
}

/// How many bars after the first a duration in milliseconds stands, and which part of one.
fn place(ms: f64) -> f64 {
    2.0 * ms.max(1.0).log2()
}

fn bar(duration: Nanos) -> usize {
    (place(duration as f64 / 1e6) as usize).min(BARS - 1)
}

/// What a bar holds.
fn until(index: usize) -> String {
    let edge = |index: usize| 2f64.powf(index as f64 / 2.0);
    match index {
        0 => format!("less than {:.1} ms", edge(1)),
        _ if index == BARS - 1 => format!("{:.0} s and more", edge(index) / 1e3),
        _ => format!("{:.1} to {:.1} ms", edge(index), edge(index + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_stands_in_the_bar_that_says_so() {
        let bars = [0, 999_999, 1_000_000, 1_500_000, 1_000_000_000, u64::MAX].map(bar);
        assert_eq!(bars, [0, 0, 0, 1, 19, 40]);
        assert_eq!(until(19), "724.1 to 1024.0 ms");
    }
}
