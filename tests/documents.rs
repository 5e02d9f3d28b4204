//! Pages and comments refer only to links, headings, files, rules, invariants and sections that exist.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Folders with pages and sources. A path that begins with one of them belongs to this repository.
const FOLDERS: [&str; 12] = [
    ".cargo",
    ".ci",
    "admin",
    "benches",
    "cli",
    "core",
    "docs",
    "examples",
    "postgres",
    "simulations",
    "src",
    "tests",
];

/// A file name with one of these endings belongs to this repository, with or without a folder.
const EXTENSIONS: [&str; 3] = ["md", "rs", "toml"];

/// The numbers that the pages of the protocol define, in the form in which they are cited: `Rule 12`, `L4`, `section 2.3`.
struct Numbers(BTreeSet<String>);

impl Numbers {
    /// Rules and sections are numbered headings; invariants begin a list entry, in bold; the assumptions (A1 …) stand
    /// in a paragraph of their own.
    fn defined_in(protocol: &str) -> Self {
        let mut numbers = BTreeSet::new();
        let mut in_assumptions = false;
        for line in prose(protocol).lines() {
            in_assumptions =
                line.starts_with("Assumptions") || (in_assumptions && !line.is_empty());
            if let Some(rule) = line.strip_prefix("## Rule ") {
                numbers.insert(format!("Rule {}", number(rule)));
            } else if let Some((name, _)) =
                line.strip_prefix("- **").and_then(|l| l.split_once("**"))
            {
                numbers.insert(name.to_owned());
            } else if let Some(heading) = heading(line) {
                numbers.insert(format!("section {}", number(heading)));
            } else if in_assumptions {
                numbers
                    .extend(identifiers(line).filter(|id| id.starts_with('A')).map(str::to_owned));
            }
        }
        Self(numbers)
    }

    /// Numbers that a text cites and nothing defines, with their lines.
    fn dead(&self, text: &str) -> Vec<(usize, String)> {
        let mut dead = cited(text);
        dead.retain(|(_, cited)| !self.0.contains(cited) && self.has_kind_of(cited));
        dead
    }

    /// Whether the pages define numbers of this kind. They define no `U`, so `U10` is not an invariant.
    fn has_kind_of(&self, cited: &str) -> bool {
        let kind =
            |text: &str| text.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.').to_owned();
        self.0.iter().any(|defined| kind(defined) == kind(cited))
    }
}

/// The number that a text begins with; empty if it begins with none.
fn number(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    text[..end].trim_end_matches('.')
}

/// Words in the form of an invariant: a capital letter and one or two digits.
fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| {
        let digits = word.strip_prefix(|c: char| c.is_ascii_uppercase()).unwrap_or_default();
        matches!(digits.len(), 1 | 2) && digits.bytes().all(|digit| digit.is_ascii_digit())
    })
}

/// Numbers that a text cites, with their lines. `Rules 3 to 5` counts as rules 3 and 5.
fn cited(text: &str) -> Vec<(usize, String)> {
    let lines = text.lines().zip(1..);
    let words: Vec<(usize, &str)> = lines
        .flat_map(|(text, line)| text.split_whitespace().map(move |word| (line, word)))
        .collect();
    let mut cited = Vec::new();
    for (at, (line, word)) in words.iter().enumerate() {
        cited.extend(identifiers(word).map(|id| (*line, id.to_owned())));
        let (kind, many) = match word.trim_matches(|c: char| !c.is_alphanumeric()) {
            "Rule" | "rule" => ("Rule", false),
            "Rules" | "rules" => ("Rule", true),
            "Section" | "section" => ("section", false),
            "Sections" | "sections" => ("section", true),
            _ => continue,
        };
        let mut next = words[at + 1..].iter();
        while let Some((line, word)) = next.next().filter(|(_, word)| !number(word).is_empty()) {
            cited.push((*line, format!("{kind} {}", number(word))));
            let goes_on = word.ends_with(',')
                || next.next().is_some_and(|(_, word)| matches!(*word, "and" | "or" | "to"));
            if !many || !goes_on {
                break;
            }
        }
    }
    cited
}

/// The text of a heading.
fn heading(line: &str) -> Option<&str> {
    let text = line.trim_start_matches('#');
    let level = line.len() - text.len();
    (1..=6).contains(&level).then(|| text.strip_prefix(' ')).flatten().map(str::trim)
}

/// A page, or comments, without blocks of code, line by line.
fn prose(page: &str) -> String {
    let mut in_code = false;
    let mut text = String::new();
    for line in page.lines() {
        let fence = line.trim_start().starts_with("```");
        in_code ^= fence;
        text += if in_code || fence { "" } else { line };
        text.push('\n');
    }
    text
}

/// The comments of a source, line by line.
fn comments(source: &str) -> String {
    let comment = |line: &str| {
        let line = line.trim_start();
        let text =
            line.strip_prefix("//").or_else(|| line.split_once(" // ").map(|(_, text)| text));
        text.map_or(String::new(), |text| text.trim_start_matches(['/', '!']).to_owned())
    };
    source.lines().map(|line| comment(line) + "\n").collect()
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).lines().filter_map(heading) {
        // GitHub leaves out the target of a link in a heading.
        let shown: String =
            heading.split("](").enumerate().fold(String::new(), |shown, (at, part)| {
                shown
                    + if at == 0 { part } else { part.split_once(')').map_or("", |(_, rest)| rest) }
            });
        let kept = shown.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        let slug = kept.collect::<String>().to_lowercase().replace(' ', "-");
        let again = (1..).map(|again| format!("{slug}-{again}"));
        let free = std::iter::once(slug.clone()).chain(again).find(|slug| !anchors.contains(slug));
        anchors.extend(free);
    }
    anchors
}

/// The targets of the links in a line, but for other sites.
fn links(line: &str) -> Vec<&str> {
    let definition =
        line.strip_prefix('[').and_then(|line| line.split_once("]: ")).map(|(_, to)| to);
    let is_odd = |text: &str| text.matches('`').count() % 2 == 1;
    let inline = line.match_indices("](").filter(|(at, _)| {
        // Backticks show a link instead of following it.
        !is_odd(&line[..*at]) || is_odd(line)
    });
    let targets = inline.map(|(at, _)| &line[at + 2..]).chain(definition);
    targets.filter_map(|to| to.split([')', ' ']).next()).filter(|to| !to.contains(':')).collect()
}

/// The file or heading that a link on a page leads to, if it does not exist.
fn dead_link(page: &Path, link: &str) -> Option<String> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.parent()?.join(file) };
    if !target.exists() {
        return Some(file.to_owned());
    }
    let known = anchor.is_empty()
        || target.extension().is_none_or(|extension| extension != "md")
        || anchors(&fs::read_to_string(&target).unwrap()).contains(anchor);
    (!known).then(|| link.to_owned())
}

/// Paths in a word that belong to this repository and do not exist. A path begins at the folder of the file
/// that names it, or at a folder above.
fn dead_paths<'a>(file: &Path, word: &'a str) -> Vec<&'a str> {
    if word.contains("://") {
        return Vec::new();
    }
    let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    let paths = word.split(|c| !is_part(c)).map(|path| path.trim_end_matches('.'));
    let is_ours = |path: &&str| {
        let in_folder = path.split_once('/').is_some_and(|(first, _)| FOLDERS.contains(&first));
        let named =
            Path::new(path).extension().is_some_and(|end| EXTENSIONS.iter().any(|e| end == *e));
        in_folder || (named && !path.starts_with('/'))
    };
    let exists = |path: &&str| {
        let mut bases = file.ancestors().skip(1).take_while(|base| base.starts_with(ROOT));
        bases.any(|base| base.join(path).exists())
    };
    paths.filter(is_ours).filter(|path| !exists(path)).collect()
}

/// References of a page or source that lead nowhere, with their lines.
fn dead_references(file: &Path, text: &str, numbers: &Numbers) -> BTreeSet<(usize, String)> {
    let is_page = file.extension().is_some_and(|extension| extension == "md");
    let text = if is_page { prose(text) } else { prose(&comments(text)) };
    let mut dead: BTreeSet<(usize, String)> = numbers.dead(&text).into_iter().collect();
    for (line, at) in text.lines().zip(1..) {
        let links = if is_page { links(line) } else { Vec::new() };
        dead.extend(links.iter().filter_map(|link| Some((at, dead_link(file, link)?))));
        let paths = line.split_whitespace().flat_map(|word| dead_paths(file, word));
        dead.extend(paths.map(|path| (at, path.to_owned())));
    }
    dead
}

/// Every page and every source.
fn files() -> Vec<PathBuf> {
    let entries = |folder: &Path| -> Vec<PathBuf> {
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
    };
    let mut open = entries(Path::new(ROOT));
    open.retain(|path| path.is_file() || FOLDERS.iter().any(|folder| path.ends_with(folder)));
    let mut files = Vec::new();
    while let Some(path) = open.pop() {
        if path.ends_with("node_modules") || path.ends_with("target") {
            continue;
        }
        if path.is_dir() {
            open.extend(entries(&path));
        } else if path.extension().is_some_and(|extension| extension == "md" || extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn protocol_index() -> String {
    fs::read_to_string(Path::new(ROOT).join("docs/internals/protocol.md")).unwrap()
}

/// The index of the protocol, followed by all its other pages.
fn protocol() -> String {
    let mut text = protocol_index();
    for page in fs::read_dir(Path::new(ROOT).join("docs/internals/protocol")).unwrap() {
        text.push_str(&fs::read_to_string(page.unwrap().path()).unwrap());
    }
    text
}

/// Each rule's number, the first file that its paragraph "Code:" names, and the function, if it names one.
fn places(protocol: &str) -> Vec<(String, String, Option<String>)> {
    let mut places = Vec::new();
    for rule in protocol.split("\n## Rule ").skip(1) {
        let code = rule.split("\nCode: ").nth(1).unwrap_or_default();
        let named: Vec<&str> = code.split('`').skip(1).step_by(2).take(2).collect();
        let file = named.iter().find(|name| name.contains("src/")).unwrap_or(&"");
        let function = named.iter().take_while(|name| *name != file).next();
        let function = function.and_then(|path| path.split_once("::")).map(|(_, name)| name.into());
        places.push((number(rule).to_owned(), (*file).to_owned(), function));
    }
    places
}

#[test]
fn the_index_links_to_every_rule() {
    let index = protocol_index();
    for (rule, ..) in places(&protocol()) {
        assert!(index.contains(&format!(".md#rule-{rule}-")), "the index lacks Rule {rule}");
    }
}

#[test]
fn every_rule_is_kept_where_the_protocol_says() {
    let places = places(&protocol());
    assert!(places.len() > 25, "{places:?}");
    for (rule, file, function) in places {
        let source = fs::read_to_string(Path::new(ROOT).join(&file));
        let source = source.unwrap_or_else(|_| panic!("Rule {rule} names no file, but {file:?}"));
        let cites =
            cited(&comments(&source)).iter().any(|(_, cited)| *cited == format!("Rule {rule}"));
        assert!(cites, "{file} keeps Rule {rule}, and does not say so");
        let has = |name: &String| source.contains(&format!("fn {name}("));
        assert!(
            function.iter().all(has),
            "{file} has no {function:?}, which is to keep Rule {rule}"
        );
    }
}

#[test]
fn every_reference_leads_somewhere() {
    let (files, numbers) = (files(), Numbers::defined_in(&protocol()));
    let mut dead = Vec::new();
    for file in &files {
        let text = fs::read_to_string(file).unwrap();
        let shown = file.strip_prefix(ROOT).unwrap().display();
        for (line, reference) in dead_references(file, &text, &numbers) {
            dead.push(format!("{shown}:{line}: `{reference}` does not exist"));
        }
    }
    assert!(files.len() > 100, "{files:?}");
    assert!(dead.is_empty(), "\n{}\n", dead.join("\n"));
}

/// The dead references of a file with this text.
fn dead(file: &str, text: &str) -> Vec<(usize, String)> {
    dead_references(&Path::new(ROOT).join(file), text, &Numbers::defined_in(&protocol()))
        .into_iter()
        .collect()
}

fn one(line: usize, reference: &str) -> Vec<(usize, String)> {
    vec![(line, reference.to_owned())]
}

#[test]
fn a_link_that_leads_nowhere_is_found() {
    let page =
        "[a](internals/protocol.md), [b](https://example.org/gone.md)\n\n[`c`](gone.md#there)";
    assert_eq!(dead("docs/page.md", page), one(3, "gone.md"));
    assert_eq!(dead("docs/page.md", "[a]: ../gone.svg"), one(1, "../gone.svg"));
    assert_eq!(dead("docs/page.md", "`[a](shown)`\n```\n[a](gone.md)\n```"), []);
}

#[test]
fn an_anchor_without_a_heading_is_found() {
    let page = "[a](timing.md#23-the-eight-cases) [b](timing.md#the-ninth-case)";
    assert_eq!(dead("docs/internals/protocol/page.md", page), one(1, "timing.md#the-ninth-case"));
}

#[test]
fn anchors_are_those_of_github() {
    let page = "# `Mode::Lonely`, *short*\n## A & b_c\n```sh\n# no heading\n```\n## [Link](x.md) 2.1\n# Same\n# Same";
    let expected = ["a--b_c", "link-21", "modelonely-short", "same", "same-1"];
    assert_eq!(anchors(page).into_iter().collect::<Vec<_>>(), expected);
}

#[test]
fn a_file_that_is_gone_is_found() {
    let page = "`src/lib.rs`, `leader/eu`, `/etc/host.toml`,\n`src/gone/` and CONTRIBUTING.md.";
    assert_eq!(dead("page.md", page), one(2, "src/gone/"));
    // Joined here, or the test would find a dead reference in this file.
    let source =
        ["use a; //", "see gone.md\n//! `tests/documents.rs`\nlet b = \"gone.md\";"].join(" ");
    assert_eq!(dead("core/src/source.rs", &source), one(1, "gone.md"));
}

#[test]
fn a_number_that_nothing_defines_is_found() {
    assert_eq!(dead("page.md", "Rule 1, L4, A11, U10, section 2.3, 99 rules"), []);
    assert_eq!(
        dead("page.md", "(Rules 1, 98 and 2.) L99"),
        [(1, "L99".into()), (1, "Rule 98".into())]
    );
    assert_eq!(
        dead("src/source.rs", "/// As in Rule\n/// 99: one.\nlet l99 = L99;"),
        one(2, "Rule 99")
    );
    assert_eq!(dead("page.md", "section 9.9"), one(1, "section 9.9"));
}
