//! Finds the parts of a valid cron expression that do not mean what they seem to.

use croner::Cron;

const MONTHS: [(&str, u16); 12] = [
    ("January", 31),
    ("February", 29),
    ("March", 31),
    ("April", 30),
    ("May", 31),
    ("June", 30),
    ("July", 31),
    ("August", 31),
    ("September", 30),
    ("October", 31),
    ("November", 30),
    ("December", 31),
];

/// A field of an expression, up to the weekday.
struct Field {
    name: &'static str,
    /// The unit of a step in this field, such as minutes.
    unit: &'static str,
    /// The period after which the steps start again, such as the hour.
    cycle: &'static str,
    first: u16,
    len: u16,
}

const DAY: Field = Field { name: "day", unit: "days", cycle: "month", first: 1, len: 31 };
const FIELDS: [Field; 6] = [
    Field { name: "second", unit: "seconds", cycle: "minute", first: 0, len: 60 },
    Field { name: "minute", unit: "minutes", cycle: "hour", first: 0, len: 60 },
    Field { name: "hour", unit: "hours", cycle: "day", first: 0, len: 24 },
    DAY,
    Field { name: "month", unit: "months", cycle: "year", first: 1, len: 12 },
    Field { name: "weekday", unit: "days", cycle: "week", first: 0, len: 7 },
];

/// One sentence for each surprise, which says what the expression really does.
pub(crate) fn surprises(cron: &Cron) -> Vec<String> {
    // The parser has replaced names and words such as `@daily` by numbers.
    let texts: Vec<&str> = cron.as_str().split_whitespace().collect();
    let fields = &FIELDS[usize::from(texts.len() == 5)..];
    let items = fields.iter().zip(texts).flat_map(|(field, text)| {
        text.trim_start_matches('+').split(',').filter_map(|item| field.misleading_step(item))
    });
    items.chain(months_without_the_day(cron)).collect()
}

impl Field {
    /// Explains an item such as `*/90` if its runs are not that step apart.
    fn misleading_step(&self, item: &str) -> Option<String> {
        let Self { name, unit, cycle, first, len } = *self;
        let (range, step) = item.split_once('/')?;
        let (step, last) = (step.parse::<u16>().ok().filter(|step| *step > 0)?, first + len - 1);
        let (from, to) = match range.split_once('-') {
            Some((from, to)) => (from.parse().ok()?, to.parse().ok()?),
            None => (first, last),
        };
        let values: Vec<u16> = (from..=to.min(last)).step_by(step.into()).collect();
        // Months differ in length, so no step divides them all.
        let divides = len.is_multiple_of(step) && name != DAY.name;
        let misleads = if from == first && to >= last {
            // Nobody is surprised that "every other day" slips by a day now and then.
            !divides && step > 2
        } else {
            // A part of the field is a window, in which a step should fit at least once.
            step > to.saturating_sub(from) && !(divides && step == len)
        };
        misleads.then(|| {
            let values = match values.as_slice() {
                [only] => format!("{only} only"),
                [a, b, _, _, .., z] => format!("{a}, {b}, …, {z}"),
                all => all.iter().map(u16::to_string).collect::<Vec<_>>().join(", "),
            };
            format!(
                "`{item}` does not mean every {step} {unit}: it matches {name} {values}, and \
                 starts again each {cycle}"
            )
        })
    }
}

/// Explains a day such as the 31st if some of the expression's months never have it.
fn months_without_the_day(cron: &Cron) -> Option<String> {
    let days = Some(&cron.pattern.days).filter(|days| !days.has_modifiers())?;
    let day = days.values().into_iter().min()?;
    let months = cron.pattern.months.values();
    let short = MONTHS.iter().zip(1..).filter(|((_, len), n)| *len < day && months.contains(n));
    let short: Vec<&str> = short.map(|((name, _), _)| *name).collect();
    (!short.is_empty()).then(|| {
        format!("day {day} does not exist in {}: write `L` for the last day", short.join(", "))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use crate::{Missed, Times};

    fn surprises(cron: &str) -> String {
        Times::new(cron, "UTC", Missed::Skip).unwrap().surprises().join("; ")
    }

    #[test]
    fn step_that_its_field_cannot_keep_is_explained() {
        for (cron, meaning) in [
            ("*/90 * * * *", "every 90 minutes: it matches minute 0 only, and starts again each"),
            ("0 */36 * * *", "hour 0 only"),
            ("0 0 */45 * *", "day 1 only"),
            ("0 0 */31 * *", "day 1 only"),
            ("0 0 1 */18 *", "month 1 only"),
            ("0 0 * * */14", "weekday 0 only"),
            ("*/90 * * * * *", "second 0 only"),
            ("0\t*/90  * * * * *\n", "minute 0 only"),
            ("*/45 * * * *", "minute 0, 45, and"),
            ("*/7 * * * *", "minute 0, 7, …, 56, and"),
            ("0-59/7 * * * *", "minute 0, 7, …, 56, and"),
            ("0 */5 * * *", "hour 0, 5, …, 20, and"),
            ("0 0 */10 * *", "day 1, 11, 21, 31, and"),
            ("0 9-17/12 * * *", "hour 9 only"),
            ("0 9 * * mon-fri/5", "weekday 1 only"),
            ("30,*/90 * * * *", "`*/90` does not mean"),
        ] {
            assert!(surprises(cron).contains(meaning), "{cron}: {}", surprises(cron));
        }
    }

    #[test]
    fn day_that_some_months_lack_is_explained() {
        assert!(surprises("0 0 31 3,6,9,12 *").contains("31 does not exist in June, September:"));
        assert!(surprises("0 0 30 * *").contains("30 does not exist in February:"));
        assert!(surprises("0 0 30 2 MON").contains("30 does not exist in February:"));
    }

    #[test]
    fn expression_that_means_what_it_says_gets_no_warning() {
        for cron in [
            "@weekly",
            "*/1 */1 */1 */1 */1",
            "*/15 */6 * */3 *",
            "*/60 */24 * */12 */7",
            "*/20 * * * * *",
            "5-59/15 9-17/3 * * MON-FRI/2",
            "5-59/60 * * * *",
            "0 0 */2 * *",
            "0 0 29 2 *",
            "0 0 15,31 * *",
            "0 0 31,L * *",
            "0 0 1-7 * +MON",
            "0 0 0 1 1 ? */4",
        ] {
            assert_eq!(surprises(cron), "", "{cron}");
        }
    }
}
