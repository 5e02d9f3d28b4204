//! Standard output and standard error: text for a terminal or a pipe, or JSON.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use serde::Serialize;

use crate::failure::{Code, Failure};
use crate::page::{Page, Tone, plain};
use crate::text::is_unsafe;

#[derive(Debug)]
pub(crate) struct Out {
    pub(crate) json: bool,
    /// The first write that failed. The command goes on: orders and exit codes do not depend on a reader.
    failed: Option<io::Error>,
}

impl Out {
    pub(crate) const fn new(json: bool) -> Self {
        Self { json, failed: None }
    }

    /// Whether nobody reads any more.
    pub(crate) const fn is_closed(&self) -> bool {
        self.failed.is_some()
    }

    pub(crate) fn page(&self) -> Page {
        page_for(&io::stdout())
    }

    /// Prints the value if JSON is asked for, or else the page that `draw` fills.
    pub(crate) fn either(&mut self, value: &impl Serialize, draw: impl FnOnce(&mut Page)) {
        if self.json {
            return self.value(value);
        }
        let mut page = self.page();
        draw(&mut page);
        self.print(&page);
    }

    pub(crate) fn print(&mut self, page: &Page) {
        self.write(lines(&page.lines).as_bytes());
    }

    /// Prints a page in the place of the last one; into a pipe, below it.
    pub(crate) fn redraw(&mut self, mut page: Page) {
        if !is_screen(&io::stdout()) {
            page.blank();
            return self.print(&page);
        }
        // The last row is the cursor's: a page that scrolls would lose its top, which says the most.
        let room = size(&io::stdout()).1.saturating_sub(1).max(2);
        if page.lines.len() > room {
            let more = page.lines.len() - (room - 1);
            page.lines.truncate(room - 1);
            page.text(Tone::Warning.of(format!("and {more} more lines")));
        }
        self.write(format!("\x1b[H\x1b[J{}", lines(&page.lines)).as_bytes());
    }

    pub(crate) fn value(&mut self, value: &impl Serialize) {
        self.write_json(serde_json::to_string(value));
    }

    pub(crate) fn indented_value(&mut self, value: &impl Serialize) {
        self.write_json(serde_json::to_string_pretty(value));
    }

    fn write_json(&mut self, json: serde_json::Result<String>) {
        let json = json.unwrap_or_else(|_| "null".into());
        // JSON escapes only some of the characters that steer a terminal. The others can stand in strings alone.
        let mut line = String::with_capacity(json.len() + 1);
        for c in json.chars() {
            match c != '\n' && is_unsafe(c) {
                true => drop(write!(line, "\\u{:04x}", u32::from(c))),
                false => line.push(c),
            }
        }
        line.push('\n');
        self.write(line.as_bytes());
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        if self.failed.is_none() {
            let mut stdout = io::stdout().lock();
            self.failed = stdout.write_all(bytes).and_then(|()| stdout.flush()).err();
        }
    }

    /// A remark for the person, beside the answer: it goes to standard error.
    pub(crate) fn note(&self, text: &str) {
        let mut page = page_for(&io::stderr());
        page.text(plain(text));
        to_stderr(&page);
    }

    /// Like [`Out::note`], but on a screen the text replaces the previous progress. Pass an empty
    /// text before any other output.
    pub(crate) fn progress(&self, text: &str) {
        if is_screen(&io::stderr()) {
            let _ = write!(io::stderr(), "\r\x1b[K{text}");
        } else if !text.is_empty() {
            self.note(text);
        }
    }

    /// Whether a person can see and answer a question.
    pub(crate) fn can_ask(&self) -> bool {
        !self.json && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    pub(crate) fn confirm(&self, question: &str) -> bool {
        let mut answer = String::new();
        write!(io::stderr(), "{question} [y/N] ").is_ok()
            && io::stdin().read_line(&mut answer).is_ok()
            && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
    }

    pub(crate) fn failure(&mut self, failure: &Failure) {
        match self.json {
            true => self.value(failure),
            false => complain(&failure.message),
        }
    }

    /// The exit code. A closed pipe is the reader's choice, but a full disk is a failure.
    pub(crate) fn finish(self, code: Code) -> Code {
        match self.failed.filter(|error| error.kind() != io::ErrorKind::BrokenPipe) {
            Some(error) => {
                complain(&format!("the output could not be written: {error}"));
                if code == Code::Done { Code::Failed } else { code }
            }
            None => code,
        }
    }
}

pub(crate) fn complain(message: &str) {
    let mut page = page_for(&io::stderr());
    page.labelled(Tone::Bad.of("error:"), plain(message));
    to_stderr(&page);
}

fn to_stderr(page: &Page) {
    // Nobody is left to tell if this fails.
    let _ = io::stderr().write_all(lines(&page.lines).as_bytes());
}

fn lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

fn page_for(stream: &(impl IsTerminal + AsFd)) -> Page {
    let given = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    let width = given.filter(|width| *width > 0).or(stream.is_terminal().then(|| size(stream).0));
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    Page::new(width, is_screen(stream) && !no_color)
}

fn is_screen(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Columns and rows. The terminal of a container often says zero.
fn size(stream: &impl AsFd) -> (usize, usize) {
    match rustix::termios::tcgetwinsize(stream) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
        _ => (80, 24),
    }
}
