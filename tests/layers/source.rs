//! Reads enough of Rust to tell where each path in a file leads.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// A module or an item, from the crate's root.
type Path = Vec<String>;

/// A source file without its comments, literals and unit tests.
pub(super) struct File {
    /// The path below `src`.
    pub(super) name: String,
    pub(super) module: Path,
    tokens: Vec<String>,
    /// Each path as it is written, with the module that it is written in.
    paths: Vec<(Path, Path)>,
}

#[derive(Default)]
pub(super) struct Crate {
    pub(super) files: Vec<File>,
    modules: BTreeSet<Path>,
    /// The names that `use` declares, each with its path as it is written.
    aliases: BTreeMap<Path, Path>,
    /// Modules, each with the path of a module that it imports with `*`.
    globs: Vec<(Path, Path)>,
}

impl File {
    pub(super) fn contains(&self, tokens: &[&str]) -> bool {
        self.tokens.windows(tokens.len()).any(|window| window == tokens)
    }

    /// Whether the file has an `impl` block for this type.
    pub(super) fn implements(&self, name: &str) -> bool {
        let mut headers =
            self.tokens.split(|token| matches!(token.as_str(), "{" | "}" | ";" | "]"));
        headers.any(|header| matches!(header, [first, .., last] if first == "impl" && last == name))
    }
}

impl Crate {
    /// The files of `src`, except those of tests.
    pub(super) fn library() -> Self {
        let src = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let (mut open, mut sources) = (vec![src.clone()], BTreeMap::new());
        while let Some(path) = open.pop() {
            let name = path.strip_prefix(&src).unwrap().to_str().unwrap().to_owned();
            let stem = path.file_stem().unwrap().to_str().unwrap();
            if stem.ends_with("tests") || matches!(stem, "test_support" | "released") {
                continue;
            }
            if path.is_dir() {
                open.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            } else if name.ends_with(".rs") {
                sources.insert(name, fs::read_to_string(&path).unwrap());
            }
        }
        Self::of(sources.iter().map(|(name, text)| (name.as_str(), text.as_str())))
    }

    pub(super) fn of<'a>(sources: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut library = Self::default();
        for (name, text) in sources {
            let parts = name.trim_end_matches(".rs").split('/');
            let module: Path =
                parts.filter(|part| !matches!(*part, "mod" | "lib")).map(String::from).collect();
            library.modules.insert(module.clone());
            let tokens = without_unit_tests(tokens(text));
            let paths = library.read(&module, &tokens);
            library.files.push(File { name: name.to_owned(), module, tokens, paths });
        }
        library
    }

    /// The modules and items of this crate that a file names, where they are defined.
    pub(super) fn imports(&self, file: &File) -> BTreeSet<Path> {
        file.paths.iter().filter_map(|(module, path)| self.resolve(module, path)).collect()
    }

    /// Notes a file's modules and `use` declarations. Returns all its paths.
    fn read(&mut self, module: &Path, mut rest: &[String]) -> Vec<(Path, Path)> {
        let (mut paths, mut module, mut braces) = (Vec::new(), module.clone(), Vec::new());
        while let [token, after @ ..] = rest {
            match (token.as_str(), after) {
                ("use", [next, ..]) if next != "<" => {
                    rest = self.read_use(&module, Vec::new(), after, &mut paths);
                }
                ("mod", [name, end, after @ ..]) => {
                    self.modules.insert(child(&module, name));
                    if end == "{" {
                        module.push(name.clone());
                        braces.push(true);
                    }
                    rest = after;
                }
                ("{", _) => {
                    braces.push(false);
                    rest = after;
                }
                ("}", _) => {
                    if braces.pop().unwrap() {
                        module.pop();
                    }
                    rest = after;
                }
                _ if is_word(token) => {
                    let mut path = vec![token.clone()];
                    rest = after;
                    while let [colons, next, after @ ..] = rest
                        && colons == "::"
                        && is_word(next)
                    {
                        path.push(next.clone());
                        rest = after;
                    }
                    paths.push((module.clone(), path));
                }
                _ => rest = after,
            }
        }
        paths
    }

    /// Reads one tree of a `use` declaration. Returns the tokens after it.
    fn read_use<'a>(
        &mut self,
        module: &Path,
        mut path: Path,
        mut rest: &'a [String],
        paths: &mut Vec<(Path, Path)>,
    ) -> &'a [String] {
        loop {
            let (token, after) = rest.split_first().unwrap();
            rest = after;
            match token.as_str() {
                "::" => continue,
                "{" => {
                    while rest[0] != "}" {
                        rest = self.read_use(module, path.clone(), rest, paths);
                        rest = if rest[0] == "," { &rest[1..] } else { rest };
                    }
                    return &rest[1..];
                }
                "*" => self.globs.push((module.clone(), path.clone())),
                word => {
                    if word != "self" || path.is_empty() {
                        path.push(word.to_owned());
                    }
                    let name = match rest[0].as_str() {
                        "::" => continue,
                        "as" => &std::mem::replace(&mut rest, &after[2..])[1],
                        _ => path.last().unwrap(),
                    };
                    self.aliases.insert(child(module, name), path.clone());
                }
            }
            paths.push((module.clone(), path));
            return rest;
        }
    }

    /// Follows a path that is written in `module`. `None` if it does not lead into this crate.
    fn resolve(&self, module: &Path, path: &[String]) -> Option<Path> {
        let mut at = module.clone();
        for (index, part) in path.iter().enumerate() {
            match part.as_str() {
                "crate" => at.clear(),
                "super" => _ = at.pop(),
                "self" => {}
                _ => match self.declared(&at, part) {
                    Some(target) => at = target?,
                    None if index == 0 => return None,
                    None => at.push(part.clone()),
                },
            }
        }
        Some(at)
    }

    /// The target of a name, if `module` declares it with `mod` or `use`.
    fn declared(&self, module: &Path, name: &str) -> Option<Option<Path>> {
        let own = child(module, name);
        if self.modules.contains(&own) {
            return Some(Some(own));
        }
        if let Some(path) = self.aliases.get(&own) {
            // `use async_trait::async_trait` begins with the name of another crate.
            return Some(if path[0] == name { None } else { self.resolve(module, path) });
        }
        let mut globs = self.globs.iter().filter(|(of, path)| of == module && path[0] != name);
        globs.find_map(|(_, path)| {
            let from = self.resolve(module, path).filter(|from| from != module)?;
            self.declared(&from, name)
        })
    }
}

fn child(module: &[String], name: &str) -> Path {
    [module, &[name.to_owned()]].concat()
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_part)
}

fn is_word_part(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Words, `::` and single signs.
fn tokens(mut rest: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    while let Some(first) = rest.chars().next() {
        let length = skipped(rest).unwrap_or_else(|| {
            let length = match first {
                ':' if rest.starts_with("::") => 2,
                _ if is_word_part(first) => rest.find(|c| !is_word_part(c)).unwrap_or(rest.len()),
                _ => first.len_utf8(),
            };
            tokens.extend((!first.is_whitespace()).then(|| rest[..length].to_owned()));
            length
        });
        rest = &rest[length..];
    }
    tokens
}

/// The length of the comment or the literal that a text begins with.
fn skipped(text: &str) -> Option<usize> {
    let through = |end: &str, from: usize| {
        Some(text[from..].find(end).map_or(text.len(), |at| from + at + end.len()))
    };
    match text.as_bytes() {
        [b'/', b'/', ..] => through("\n", 2),
        [b'/', b'*', ..] => through("*/", 2),
        [b'r', b'"', ..] => through("\"", 2),
        [b'r', b'#', b'"', ..] => through("\"#", 3),
        [b'\'', b'\\', ..] => through("'", 3),
        [b'\'', _, b'\'', ..] => Some(3),
        [b'"', inner @ ..] => {
            let mut at = 0;
            while inner[at] != b'"' {
                at += if inner[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        _ => None,
    }
}

/// Unit tests may name any layer.
fn without_unit_tests(mut tokens: Vec<String>) -> Vec<String> {
    while let Some(start) = tokens.windows(3).position(|it| it == ["mod", "tests", "{"]) {
        let mut depth = 0;
        let length = tokens[start..].iter().position(|token| {
            depth += i32::from(token == "{") - i32::from(token == "}");
            depth == 0 && token == "}"
        });
        tokens.drain(start..=start + length.unwrap());
    }
    tokens
}
