//! Finds the item that a code span names. This reads rustdoc's HTML, because its JSON needs a nightly compiler.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

/// How the anchors of members begin. A method wins over a field of the same name.
const MEMBERS: [&str; 6] =
    ["variant", "tymethod", "method", "structfield", "associatedconstant", "associatedtype"];

#[derive(Default)]
pub(crate) struct Api(Vec<Item>);

struct Item {
    /// Such as `::handover::Node`.
    path: String,
    /// From the rustdoc's root.
    page: String,
    anchors: Vec<String>,
}

impl Item {
    fn is_crate(&self) -> bool {
        self.path.rfind("::") == Some(0)
    }

    fn member(&self, name: &str) -> Option<String> {
        let mut anchors = MEMBERS.iter().map(|kind| format!("{kind}.{name}"));
        anchors.find(|it| self.anchors.contains(it)).map(|it| format!("{}#{it}", self.page))
    }

    fn lists_all_members(&self) -> bool {
        ["/struct.", "/enum.", "/trait."].iter().any(|kind| self.page.contains(kind))
    }
}

impl Api {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut api = Self::default();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder)? {
                let path = entry?.path();
                // Only crates and public modules have an index.
                if path.join("index.html").exists() {
                    folders.push(path);
                } else if path.extension().is_some_and(|it| it == "html") {
                    let page = path.strip_prefix(root)?.to_string_lossy();
                    api.add(&page, &fs::read_to_string(&path)?);
                }
            }
        }
        let has_methods = |item: &Item| item.anchors.iter().any(|it| it.starts_with("method."));
        ensure!(api.0.iter().any(has_methods), "found no method: has rustdoc's HTML changed?");
        api.0.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(api)
    }

    pub(crate) fn add(&mut self, page: &str, html: &str) {
        let Some((module, file)) = page.rsplit_once('/') else { return };
        let path = match file.split('.').collect::<Vec<_>>()[..] {
            _ if html.contains("http-equiv=\"refresh\"") => return,
            ["index", _] => format!("/{module}"),
            [_, name, _] => format!("/{module}/{name}"),
            _ => return,
        };
        let anchors = html.split(" id=\"").skip(1).filter_map(|rest| rest.split('"').next());
        let anchors = anchors.map(String::from).collect();
        self.0.push(Item { path: path.replace('/', "::"), page: page.into(), anchors });
    }

    pub(crate) fn crates(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|it| it.is_crate()).map(|it| it.path.trim_start_matches(':'))
    }

    /// The address of the one item that `span` names. Fails if it names a member that its type lacks.
    pub(crate) fn link(&self, span: &str) -> Result<Option<String>> {
        let end = span.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        let (path, rest) = span.split_at(end.unwrap_or(span.len()));
        let is_item = rest.is_empty() || rest.trim_start().starts_with(['(', '<', '{']);
        if !is_item || path.ends_with("::") && !rest.starts_with('<') {
            return Ok(None);
        }
        let path = path.trim_end_matches("::");
        let mut found: Vec<_> = self.named(path).map(|item| item.page.clone()).collect();
        if let Some((owner, member)) = path.rsplit_once("::") {
            found.extend(self.named(owner).filter_map(|item| item.member(member)));
            let is_known = self.named(owner).any(Item::lists_all_members);
            ensure!(!is_known || !found.is_empty(), "`{owner}` has no public member `{member}`");
        } else if self.has_other_meanings(path) {
            return Ok(None);
        }
        Ok(found.pop().filter(|_| found.is_empty()))
    }

    /// An item at the library's root hides its namesakes: `Enqueue` is not `store::Enqueue`.
    fn named(&self, path: &str) -> impl Iterator<Item = &Item> {
        let root = format!("::handover::{path}");
        let is_at_root = self.0.iter().any(|item| item.path == root);
        let suffix = if is_at_root { root } else { format!("::{path}") };
        self.0.iter().filter(move |item| item.path.ends_with(&suffix))
    }

    fn has_other_meanings(&self, word: &str) -> bool {
        if word.starts_with(char::is_lowercase) {
            // Methods, columns and commands have such names too. `handover` is also a program and a schema.
            return word == "handover" || !self.crates().any(|it| it == word);
        }
        let variant = format!("variant.{word}");
        let is_variant = self.0.iter().any(|item| item.anchors.contains(&variant));
        word == "Result"
            || self.named(word).any(|item| {
                let is_prominent =
                    item.page.contains("/trait.") || item.path == format!("::handover::{word}");
                // The store's messages have everyday names such as `Count`, which examples use too.
                !is_prominent && (is_variant || item.page.starts_with("handover/store/"))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api() -> Api {
        let mut api = Api::default();
        for (page, html) in [
            ("handover/index.html", ""),
            ("handover/struct.Node.html", r#"<a id="structfield.run"><a id="method.run">"#),
            ("handover/errors/enum.Error.html", r#"<a id="variant.Timeout"><a id="variant.Node">"#),
            ("handover/errors/struct.Timeout.html", ""),
            ("handover/store/struct.Count.html", ""),
            ("handover/store/struct.Node.html", r#"<a id="method.walk">"#),
            ("handover/type.Alias.html", ""),
            ("handover/inspect/index.html", ""),
            ("handover/inspect/struct.Node.html", r#"<meta http-equiv="refresh">"#),
            ("handover_admin/index.html", ""),
            ("handover_admin/struct.Error.html", ""),
        ] {
            api.add(page, html);
        }
        api
    }

    #[test]
    fn a_span_with_one_meaning_is_linked() -> Result<()> {
        for (span, page) in [
            ("Node", "handover/struct.Node.html"),
            ("store::Node", "handover/store/struct.Node.html"),
            ("Node<T>", "handover/struct.Node.html"),
            ("Node::run", "handover/struct.Node.html#method.run"),
            ("handover::Node::run::<T>(name)", "handover/struct.Node.html#method.run"),
            ("Error::Timeout { .. }", "handover/errors/enum.Error.html#variant.Timeout"),
            ("handover::inspect", "handover/inspect/index.html"),
            ("handover_admin", "handover_admin/index.html"),
        ] {
            assert_eq!(api().link(span)?.as_deref(), Some(page), "{span}");
        }
        Ok(())
    }

    #[test]
    fn ambiguous_and_foreign_spans_are_left_alone() -> Result<()> {
        let ambiguous = ["Error", "Count", "Timeout", "inspect", "handover", "Node::{a, b}"];
        let foreign = ["io::Error::other", "Alias::new", "Node.js", "Node is up", "ode", "(é)", ""];
        for span in ambiguous.into_iter().chain(foreign) {
            assert_eq!(api().link(span)?, None, "{span}");
        }
        Ok(())
    }

    #[test]
    fn a_missing_member_is_an_error() {
        assert!(api().link("Node::walk").is_err());
        assert!(api().link("Error::Gone(why)").is_err());
    }
}
