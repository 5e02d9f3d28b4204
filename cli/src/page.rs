//! Laying text out: paragraphs and tables that fit a width. Every text passes through [`Span`], which makes it harmless.

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::text::harmless;

/// A longer cell gets a line of its own, so that one long name does not push all rows to the right.
const WIDEST_COLUMN: usize = 28;
/// With less room the last column goes below its row.
const NARROWEST_TEXT: usize = 20;
const GAP: usize = 2;

/// Colour only stresses what the words say as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Strong,
    Good,
    Warning,
    Bad,
    /// A command to copy: it is never wrapped.
    Command,
}

impl Tone {
    pub(crate) fn of(self, text: impl ToString) -> Span {
        Span { text: harmless(&text.to_string()), tone: self }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Span {
    text: String,
    tone: Tone,
}

pub(crate) fn plain(text: impl ToString) -> Span {
    Tone::Plain.of(text)
}

pub(crate) fn prompt(command: &str) -> Span {
    Tone::Command.of(format!("> {command}"))
}

/// Lines that are ready for the terminal.
#[derive(Debug)]
pub(crate) struct Page {
    /// None where nothing is wrapped: other programs read a record a line.
    width: Option<usize>,
    colours: bool,
    pub(crate) lines: Vec<String>,
}

impl Page {
    pub(crate) const fn new(width: Option<usize>, colours: bool) -> Self {
        Self { width, colours, lines: Vec::new() }
    }

    /// Wraps at this width where the output has none of its own.
    pub(crate) fn or_width(self, width: usize) -> Self {
        Self { width: self.width.or(Some(width)), ..self }
    }

    pub(crate) fn blank(&mut self) {
        if !self.lines.is_empty() {
            self.lines.push(String::new());
        }
    }

    pub(crate) fn text(&mut self, text: Span) {
        self.hang(String::new(), 0, &text);
    }

    pub(crate) fn indented(&mut self, text: Span) {
        self.hang(" ".repeat(GAP), GAP, &text);
    }

    /// A text whose further lines stand below its first, to the right of the label.
    pub(crate) fn labelled(&mut self, label: Span, text: Span) {
        self.hang(self.paint(label.tone, &label.text) + " ", label.text.width() + 1, &text);
    }

    /// Texts side by side, as far as they fit.
    pub(crate) fn beside(&mut self, texts: impl IntoIterator<Item = Span>) {
        let mut used = None;
        for span in texts {
            let (wide, painted) = (span.text.width(), self.paint(span.tone, &span.text));
            let together = used.map(|used| used + 3 + wide).filter(|wide| self.fits(*wide));
            match (together, self.lines.last_mut()) {
                (Some(_), Some(line)) => *line += &format!("   {painted}"),
                _ => self.text(span),
            }
            used = together.or(Some(wide));
        }
    }

    /// Columns as wide as their content. The last one takes the room that is left, and wraps.
    pub(crate) fn table(&mut self, head: &[&str], mut rows: Vec<Vec<Span>>) {
        if !head.is_empty() {
            rows.insert(0, head.iter().map(|title| Tone::Strong.of(title)).collect());
        }
        let columns = rows.first().map_or(0, |row| row.len().saturating_sub(1));
        let widest = self.width.map_or(64, |width| WIDEST_COLUMN.max(width / 3));
        let widths: Vec<usize> = (0..columns)
            .map(|at| {
                let cells = rows.iter().filter_map(|row| row.get(at)).map(|cell| cell.text.width());
                cells.filter(|wide| *wide <= widest).max().unwrap_or(0) + GAP
            })
            .collect();
        let indent: usize = widths.iter().sum();
        for row in &rows {
            let Some((last, cells)) = row.split_last() else { continue };
            let (mut line, mut used, mut end) = (String::new(), 0, 0);
            for (cell, width) in cells.iter().zip(&widths) {
                line += &self.paint(cell.tone, &cell.text);
                (used, end) = (used + cell.text.width(), end + width);
                if used + GAP > end && self.width.is_some() {
                    self.lines.push(std::mem::take(&mut line));
                    used = 0;
                }
                let padding = end.saturating_sub(used).max(GAP);
                line += &" ".repeat(padding);
                used += padding;
            }
            if self.fits(indent + NARROWEST_TEXT) || self.fits(indent + last.text.width()) {
                self.hang(line, indent, last);
            } else {
                self.lines.extend(Some(line.trim_end().to_owned()).filter(|it| !it.is_empty()));
                self.indented(last.clone());
            }
        }
    }

    fn fits(&self, wide: usize) -> bool {
        self.width.is_none_or(|width| wide <= width)
    }

    fn hang(&mut self, mut start: String, indent: usize, span: &Span) {
        let lines = match self.width.filter(|_| span.tone != Tone::Command) {
            Some(width) => wrap(&span.text, width.saturating_sub(indent).max(NARROWEST_TEXT)),
            None => vec![span.text.clone()],
        };
        for line in lines {
            self.lines.push((start + &self.paint(span.tone, &line)).trim_end().to_owned());
            start = " ".repeat(indent);
        }
    }

    fn paint(&self, tone: Tone, text: &str) -> String {
        let code = match tone {
            _ if !self.colours || text.is_empty() => return text.to_owned(),
            Tone::Plain => return text.to_owned(),
            Tone::Strong => "1",
            Tone::Good => "32",
            Tone::Warning => "33",
            Tone::Bad => "1;31",
            Tone::Command => "36",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

/// Breaks at spaces, and within a word only if that is longer than a line.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let (mut lines, mut line, mut used) = (Vec::new(), String::new(), 0);
    for word in text.split_inclusive(' ') {
        if used > 0 && used + word.trim_end().width() > width {
            lines.push(std::mem::take(&mut line).trim_end().to_owned());
            used = 0;
        }
        for c in word.chars() {
            let wide = c.width().unwrap_or(0);
            if used + wide > width && c != ' ' {
                lines.push(std::mem::take(&mut line));
                used = 0;
            }
            line.push(c);
            used += wide;
        }
    }
    lines.push(line);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(width: Option<usize>, name: &str) -> Vec<String> {
        let mut page = Page::new(width, false);
        let row = |name: &str| vec![plain(name), plain("up"), plain("one two three four five six")];
        page.table(&["NAME", "IS", "WHY"], vec![row("名前"), row(name)]);
        page.lines
    }

    #[test]
    fn the_last_column_wraps_and_a_long_name_gets_its_own_line() {
        let long = "n".repeat(29);
        let expected = [
            "NAME  IS  WHY",
            "名前  up  one two three four",
            "          five six",
            &long,
            "      up  one two three four",
            "          five six",
        ];
        assert_eq!(table(Some(30), &long), expected);
    }

    #[test]
    fn without_a_width_a_row_is_one_line() {
        let lines = table(None, &"n".repeat(100));
        assert_eq!(lines.len(), 3);
        assert!(lines[2].ends_with("n  up  one two three four five six"), "{lines:?}");
    }

    #[test]
    fn a_word_is_broken_only_if_no_line_holds_it() {
        assert_eq!(wrap("a 名前名前名 bc", 5), ["a", "名前", "名前", "名 bc"]);
    }
}
