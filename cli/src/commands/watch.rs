//! Showing an answer once, or again and again.

use serde::Serialize;

use crate::args::Watch;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Tone, plain};
use crate::text::{now_unix_ms, time_of_day};

/// Goes on until nobody reads. A cluster that stops answering is shown as such, never with its last answer.
pub(super) fn forever<T: Serialize>(
    out: &mut Out,
    watch: &Watch,
    ask: impl Fn() -> Result<T, Failure>,
    draw: impl Fn(Page, &T) -> Page,
) -> Outcome {
    // A wrong address ends the command at once.
    let mut answer = Ok(ask()?);
    loop {
        match answer {
            Ok(answer) if out.json => out.value(&answer),
            Ok(answer) => out.redraw(draw(out.page(), &answer)),
            Err(failure) if !Failure::may_pass(&failure) => return Err(failure),
            Err(failure) if out.json => out.value(&failure),
            Err(failure) => {
                let mut page = out.page();
                let time = time_of_day(now_unix_ms());
                page.text(Tone::Bad.of(format!("No answer at {time} UTC; asking again.")));
                page.text(plain(failure.message));
                out.redraw(page);
            }
        }
        if out.is_closed() {
            return Ok(Code::Done);
        }
        std::thread::sleep(watch.interval);
        answer = ask();
    }
}
