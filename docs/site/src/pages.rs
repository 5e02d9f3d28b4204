//! Makes the sources of two books: the manual, and under `repository/` every other file that links lead to.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context, Result, bail, ensure};
use pulldown_cmark::{Event, LinkType, Options, Parser, Tag, TagEnd};

use crate::api::Api;

const SUMMARY: &str = "docs/SUMMARY.md";

#[derive(Default)]
pub(crate) struct Staged {
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    pub(crate) errors: Vec<String>,
}

/// Follows all links from the summary. `read` takes a path from the repository's root.
pub(crate) fn stage(api: &Api, read: impl Fn(&str) -> io::Result<Vec<u8>>) -> Result<Staged> {
    let mut site = Site { api, read, manual: BTreeSet::new(), open: vec![], errors: vec![] };
    let mut files = BTreeMap::new();
    let mut others = BTreeSet::new();
    site.manual.insert(SUMMARY.into());
    site.open.push(SUMMARY.into());
    while let Some(file) = site.open.pop() {
        let place = site.place(&file);
        if files.contains_key(&place) {
            continue;
        }
        let mut content = (site.read)(&file).context(file.clone())?;
        if !is_asset(&file) {
            let text = String::from_utf8(content).context(file.clone())?;
            let mut page = if file.ends_with(".md") {
                site.rewrite(&file, &text)
            } else {
                listing(&file, &text)
            };
            if let Some(chapter) = place.strip_prefix("repository/") {
                others.insert(format!("- [{file}]({chapter})\n"));
                page.insert_str(0, &format!("[← The manual]({}index.md)\n\n", to_root(&place)));
            } else if file == SUMMARY {
                page += "[API documentation](api/index.md)\n";
                // mdBook makes the sidebar from the summary, but no page that a link could lead to.
                files.insert("SUMMARY.md".into(), format!("{page}[All pages]({place})\n").into());
                page = page.replace("\n#", "\n##").replace("\n[", "\n- [");
            }
            content = page.into();
        }
        files.insert(place, content);
    }
    let crates: String = api.crates().map(|it| format!("- [`{it}`]({it}/index.html)\n")).collect();
    let others = String::from_iter(others);
    for (place, page) in [
        (
            "api/index.md",
            format!(
                "# API documentation\n\nThe rustdoc, with all features. It has its own search.\n\n{crates}"
            ),
        ),
        (
            "repository/index.md",
            format!("# Files\n\n[The manual](../index.md) leads to these files.\n\n{others}"),
        ),
        ("repository/SUMMARY.md", format!("[Files](index.md)\n\n{others}")),
    ] {
        files.insert(place.into(), page.into());
    }
    Ok(Staged { files, errors: site.errors })
}

struct Site<'a, R> {
    api: &'a Api,
    read: R,
    /// The summary, and the pages that it lists.
    manual: BTreeSet<String>,
    /// Linked files that are still to be staged.
    open: Vec<String>,
    errors: Vec<String>,
}

impl<R: Fn(&str) -> io::Result<Vec<u8>>> Site<'_, R> {
    /// The path of a repository's file on the site, before mdBook turns Markdown into HTML.
    fn place(&self, file: &str) -> String {
        if self.manual.contains(file) {
            let page = file.trim_start_matches("docs/");
            return page.replace("README.md", "index.md").replace("SUMMARY.md", "contents.md");
        }
        let ending = if is_asset(file) || file.ends_with(".md") { "" } else { ".md" };
        // Web hosts leave hidden folders out.
        format!("repository/{}{ending}", file.trim_start_matches('.'))
    }

    /// Edits the page in place, so that mdBook gets everything else as it was written.
    fn rewrite(&mut self, file: &str, text: &str) -> String {
        let root = to_root(&self.place(file));
        let parser = Parser::new_ext(text, Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES);
        let definitions = parser.reference_definitions().iter();
        let mut links: Vec<_> =
            definitions.map(|(_, it)| (it.span.clone(), it.dest.to_string())).collect();
        let mut edits = Vec::new();
        // The number of headings, links and images around the current event.
        let mut depth = 0;
        for (event, range) in parser.into_offset_iter() {
            match event {
                Event::Start(Tag::Heading { .. }) => depth += 1,
                Event::Start(
                    Tag::Link { link_type, dest_url, .. } | Tag::Image { link_type, dest_url, .. },
                ) => {
                    depth += 1;
                    if link_type == LinkType::Inline {
                        links.push((range, dest_url.to_string()));
                    }
                }
                Event::End(TagEnd::Heading(_) | TagEnd::Link | TagEnd::Image) => depth -= 1,
                // Contributors' pages name private types, which may share a public type's name.
                Event::Code(code) if depth == 0 && self.manual.contains(file) => {
                    let Some(page) = self.api.link(&code).transpose() else { continue };
                    let span = &text[range.clone()];
                    edits.push((range, page.map(|page| format!("[{span}]({root}api/{page})"))));
                }
                _ => {}
            }
        }
        for (range, url) in links {
            let path = url.split('#').next().unwrap_or_default();
            let is_file = !path.is_empty() && !path.contains(':');
            // An address with escapes is not found here. The check of the built site reports it.
            if is_file && let Some(at) = text[range.clone()].rfind(&url) {
                let start = range.start + at;
                let place = self.follow(file, path).context(url.clone());
                edits.push((start..start + path.len(), place.map(|it| format!("{root}{it}"))));
            }
        }
        edits.sort_by_key(|(range, _)| range.start);
        let mut page = text.to_owned();
        for (range, edit) in edits.into_iter().rev() {
            match edit {
                Ok(new) => page.replace_range(range, &new),
                Err(error) => {
                    let line = text[..range.start].split('\n').count();
                    self.errors.push(format!("{file}:{line}: {error:#}"));
                }
            }
        }
        page
    }

    /// Adds the target of a link to the site, and returns its place.
    fn follow(&mut self, from: &str, link: &str) -> Result<String> {
        let mut parts: Vec<_> = from.split('/').collect();
        parts.pop();
        for part in link.split('/') {
            match part {
                "." => {}
                "" => bail!("link to a file, by its relative path"),
                ".." => ensure!(parts.pop().is_some(), "leads out of the repository"),
                _ => parts.push(part),
            }
        }
        let file = parts.join("/");
        (self.read)(&file)?;
        if from == SUMMARY {
            self.manual.insert(file.clone());
        }
        let is_for_users = file.starts_with("docs/") && !file.starts_with("docs/internals/");
        let is_forgotten = is_for_users && file.ends_with(".md") && !self.manual.contains(&file);
        ensure!(!is_forgotten, "not listed in {SUMMARY}");
        let place = self.place(&file);
        self.open.push(file);
        Ok(place)
    }
}

/// Whether a browser shows the file as it is.
fn is_asset(file: &str) -> bool {
    [".svg", ".png", ".html"].iter().any(|ending| file.ends_with(ending))
}

fn to_root(place: &str) -> String {
    "../".repeat(place.matches('/').count())
}

/// A page that shows a source file.
fn listing(file: &str, text: &str) -> String {
    // With `rs`, mdBook highlights Rust but hides no line, as it would with `rust`.
    let language = file.rsplit_once('.').map(|it| it.1).filter(|it| !it.contains('/'));
    let longest = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest + 3);
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("// ANCHOR"));
    let code = lines.collect::<Vec<_>>().join("\n");
    format!("# {file}\n\n{fence}{}\n{code}\n{fence}\n", language.unwrap_or("text"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn with_guide(guide: &str) -> Staged {
        let mut api = Api::default();
        api.add("h/struct.Node.html", "");
        let files = BTreeMap::from([
            (SUMMARY, "- [A](README.md)\n- [B](guides/b.md)\n\n[C](../CHANGELOG.md)\n"),
            ("docs/README.md", ""),
            ("docs/guides/b.md", guide),
            ("docs/guides/unlisted.md", ""),
            ("docs/internals/i.md", "`Node::private` [b](../guides/b.md) [x](../../x.rs)"),
            ("docs/p.svg", "<svg/>"),
            ("CHANGELOG.md", ""),
            ("x.rs", "// ANCHOR: a\n/// ```\n"),
        ]);
        stage(&api, |file| Ok((*files.get(file).ok_or(io::Error::other("gone"))?).into())).unwrap()
    }

    fn text<'a>(staged: &'a Staged, place: &str) -> &'a str {
        assert_eq!(staged.errors, [""; 0]);
        str::from_utf8(&staged.files[place]).unwrap()
    }

    #[test]
    fn links_lead_to_places_on_the_site() {
        for (written, staged) in [
            ("é [a](../README.md#top)", "é [a](../index.md#top)"),
            ("[all](../SUMMARY.md)", "[all](../contents.md)"),
            ("[b.md](b.md)", "[b.md](../guides/b.md)"),
            ("[c]\n\n[c]: ../../CHANGELOG.md", "[c]\n\n[c]: ../CHANGELOG.md"),
            ("[![p](../p.svg)](./b.md)", "[![p](../repository/docs/p.svg)](../guides/b.md)"),
            ("# A\n`Node`", "# A\n[`Node`](../api/h/struct.Node.html)"),
        ] {
            assert_eq!(text(&with_guide(written), "guides/b.md"), staged);
        }
    }

    #[test]
    fn headings_link_texts_code_and_other_sites_stay() {
        let page = "# `Node`\n[`Node`](#a) [a](https://example.org)\n```\n`Node` [a](gone)\n```";
        assert_eq!(text(&with_guide(page), "guides/b.md"), page);
    }

    #[test]
    fn linked_files_form_a_second_book() {
        let staged = with_guide("[i](../internals/i.md) ![p](../p.svg)");
        assert!(!text(&staged, "SUMMARY.md").contains("internals"));
        assert!(text(&staged, "repository/SUMMARY.md").contains("(docs/internals/i.md)"));
        assert!(text(&staged, "repository/x.rs.md").ends_with("``````rs\n/// ```\n``````\n"));
        assert_eq!(text(&staged, "repository/docs/p.svg"), "<svg/>");
    }

    #[test]
    fn dead_references_are_reported_with_their_line() {
        for (written, error) in [
            ("[a](a.md)", "a.md: gone"),
            ("[a](/b.md)", "/b.md: link to a file, by its relative path"),
            ("[a](../../../a)", "../../../a: leads out of the repository"),
            ("[a](unlisted.md)", "unlisted.md: not listed in docs/SUMMARY.md"),
            ("`Node::walk`", "`Node` has no public member `walk`"),
        ] {
            let errors = with_guide(&format!("\n{written}")).errors;
            assert_eq!(errors, [format!("docs/guides/b.md:2: {error}")]);
        }
    }
}
