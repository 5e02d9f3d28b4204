//! Every Rust block of a Markdown page is a copy of compiled code.
//!
//! The line before the block is `<!-- source: PATH#NAME -->`, with a path from the repository's root. The block
//! equals the lines between `// ANCHOR: NAME` and `// ANCHOR_END: NAME` there. Without `#NAME`, it equals the
//! file after its header. `GENERATE=1 cargo test --test integration blocks::` rewrites the blocks.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The lines that a marker names, dedented and without anchors.
fn excerpt<'a>(source: &'a str, anchor: Option<&str>) -> Result<Vec<&'a str>, String> {
    let lines: Vec<&str> = source.lines().collect();
    let find = |mark: String| {
        let mut found = (0..lines.len()).filter(|at| lines[*at].trim() == mark);
        found.next().filter(|_| found.next().is_none()).ok_or(format!("expected one `{mark}`"))
    };
    let range = match anchor {
        Some(name) => find(format!("// ANCHOR: {name}"))?..find(format!("// ANCHOR_END: {name}"))?,
        None => lines.iter().take_while(|line| line.starts_with("//!")).count()..lines.len(),
    };
    let mut lines = lines.get(range).unwrap_or_default().to_vec();
    lines.retain(|line| !line.trim().starts_with("// ANCHOR"));
    let has_text = |line: &&str| !line.trim().is_empty();
    let first = lines.iter().position(has_text).ok_or("the source is empty")?;
    let last = lines.iter().rposition(has_text).unwrap_or(first);
    let indent = |line: &str| line.len() - line.trim_start().len();
    let common = lines.iter().copied().filter(has_text).map(indent).min().unwrap_or(0);
    Ok(lines[first..=last].iter().map(|line| line.get(common..).unwrap_or_default()).collect())
}

/// Splits a line after its indentation, and after the marks of quotes and lists.
fn split_margin(line: &str) -> (&str, &str) {
    let text = line.trim_start_matches(|c: char| " \t>-*+.)".contains(c) || c.is_ascii_digit());
    line.split_at(line.len() - text.len())
}

/// The backticks or tildes of a fence, and the text after them.
fn fence(line: &str) -> Option<(&str, &str)> {
    let text = split_margin(line).1;
    let info = text.trim_start_matches(if text.starts_with('~') { '~' } else { '`' });
    let marks = &text[..text.len() - info.len()];
    (marks.len() >= 3 && !info.contains('`')).then_some((marks, info.trim()))
}

fn is_rust(info: &str) -> bool {
    let names = ["rust", "rs", "ignore", "no_run", "should_panic", "compile_fail"];
    info.to_lowercase().split([',', ' ', '\t', '{', '}', '.']).any(|word| names.contains(&word))
}

/// The page, with each Rust block copied from its source. An error begins with its line.
fn filled(page: &str, read: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let lines: Vec<&str> = page.split_inclusive('\n').collect();
    let (mut output, mut at, mut previous) = (String::new(), 0, "");
    while let Some(line) = lines.get(at) {
        output += line;
        at += 1;
        let marker = split_margin(previous).1.trim_end().strip_prefix("<!-- source: ");
        let marker = marker.and_then(|rest| rest.strip_suffix(" -->"));
        previous = line;
        let Some((marks, info)) = fence(line) else { continue };
        let closes =
            |line| fence(line).is_some_and(|it| it.0.starts_with(marks) && it.1.is_empty());
        let end = (at..lines.len()).find(|end| closes(lines[*end]));
        let end = end.ok_or(format!("{at}: the block has no end"))?;
        if let Some(marker) = marker {
            let (path, anchor) =
                marker.split_once('#').map_or((marker, None), |it| (it.0, Some(it.1)));
            let source = read(path).ok_or(format!("{at}: cannot read {path}"))?;
            for code in excerpt(&source, anchor).map_err(|why| format!("{at}: {path}: {why}"))? {
                output += format!("{}{code}", split_margin(line).0).trim_end();
                output.push('\n');
            }
        } else if is_rust(info) {
            return Err(format!("{at}: put `<!-- source: PATH#NAME -->` before this block"));
        } else {
            output += &lines[at..end].concat();
        }
        output += lines[end];
        at = end + 1;
    }
    Ok(output)
}

fn check(page: &str, read: impl Fn(&str) -> Option<String>) -> Result<(), String> {
    let filled = filled(page, read)?;
    match page.lines().zip(filled.lines()).position(|(old, new)| old != new) {
        Some(at) => Err(format!("{}: differs from its source: run with GENERATE=1", at + 1)),
        None => Ok(()),
    }
}

fn pages(folder: &Path) -> Vec<PathBuf> {
    let is_foreign = [".git", "node_modules", "target"].iter().any(|it| folder.ends_with(it));
    if is_foreign || folder.join("CACHEDIR.TAG").exists() {
        return Vec::new();
    }
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|it| it == "md")).collect()
}

#[test]
fn every_rust_block_equals_its_source() {
    let read = |path: &str| fs::read_to_string(Path::new(ROOT).join(path)).ok();
    let generate = std::env::var("GENERATE").is_ok_and(|it| it == "1");
    let pages = pages(Path::new(ROOT));
    assert!(pages.iter().any(|page| page.ends_with("docs/guides/flows.md")), "{pages:?}");
    let mut errors = Vec::new();
    for path in pages {
        let page = fs::read_to_string(&path).unwrap();
        let Err(error) = check(&page, read) else { continue };
        match filled(&page, read) {
            Ok(filled) if generate => fs::write(&path, filled).unwrap(),
            _ => errors.push(format!("{}:{error}", path.display())),
        }
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

fn sample(path: &str) -> Option<String> {
    let lines = [
        "//! Header.\n\nfn f() {",
        "    // ANCHOR: body\n    a();\n",
        "    // ANCHOR: empty\n    // ANCHOR_END: empty",
        "    // ANCHOR: twice\n    // ANCHOR: twice",
        "    b();\n    // ANCHOR_END: body\n}",
    ];
    (path == "a.rs").then(|| lines.join("\n"))
}

#[test]
fn a_stale_block_fails_until_it_is_filled() {
    for (start, code, end) in [
        ("<!-- source: a.rs -->\n```rust\n", "fn f() {\n    a();\n\n    b();\n}\n", "```\nText."),
        ("- <!-- source: a.rs#body -->\n  ```rs\n", "  a();\n\n  b();\n", "  ```\n"),
        ("> <!-- source: a.rs#body -->\n> ~~~rust,ignore\n", "> a();\n>\n> b();\n", "> ~~~"),
    ] {
        let fresh = format!("{start}{code}{end}");
        assert_eq!(check(&fresh, sample), Ok(()));
        for stale in [String::new(), code.replace('b', "c"), code.repeat(2)] {
            let stale = format!("{start}{stale}{end}");
            assert!(check(&stale, sample).unwrap_err().contains("differs"), "{stale}");
            assert_eq!(filled(&stale, sample).unwrap(), fresh);
        }
    }
}

#[test]
fn a_rust_block_needs_a_marker_however_it_is_fenced() {
    for margin in ["", "    ", "\t", "> ", "1. "] {
        for marks in ["```", "````", "~~~"] {
            for info in ["rust", "rust,ignore", "rs", " Rust title", "no_run"] {
                let page = format!("Text.\n{margin}{marks}{info}\n{marks}\n");
                assert!(check(&page, sample).unwrap_err().starts_with("2: put"), "{page}");
            }
        }
    }
    assert_eq!(check("````text\n```\n```rust\n```\n````\n```rust``` in a line", sample), Ok(()));
}

#[test]
fn a_wrong_marker_and_an_open_block_fail() {
    for (marker, error) in [
        ("b.rs", "2: cannot read b.rs"),
        ("a.rs#bod", "2: a.rs: expected one `// ANCHOR: bod`"),
        ("a.rs#twice", "2: a.rs: expected one `// ANCHOR: twice`"),
        ("a.rs#empty", "2: a.rs: the source is empty"),
    ] {
        let page = format!("<!-- source: {marker} -->\n```rust\n```");
        assert_eq!(check(&page, sample).unwrap_err(), error);
    }
    assert_eq!(check("```sh\n", sample).unwrap_err(), "1: the block has no end");
}
