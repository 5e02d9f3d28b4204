//! The effects of one run, and which of them are undone.

use std::collections::BTreeMap;

use crate::rules::ids::Name;
use crate::rules::lease::Fence;

#[derive(Clone, Default)]
pub(super) struct World {
    pub(super) effects: Vec<String>,
    pub(super) values: BTreeMap<String, String>,
    pub(super) deeds: Vec<RecordedEffect>,
    /// The undos that found nothing to undo.
    pub(super) misses: Vec<RecordedEffect>,
    /// The first key that came with two different effects, or the first effect that was undone twice.
    pub(super) conflict: Option<String>,
    pub(super) fences: BTreeMap<String, Fence>,
    keys: BTreeMap<String, String>,
}

/// What a fake has said about its effects.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks {
    /// The keys or texts of the effects that are taken back.
    pub(super) undoes: Vec<String>,
    pub(super) is_lasting: bool,
}

/// Where a request comes from.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) task: Name,
    /// `None` outside the steps of flows.
    pub(super) attempt: Option<usize>,
    pub(super) marks: Marks,
}

/// An effect, or a write of a value.
#[derive(Clone)]
pub(super) struct RecordedEffect {
    pub(super) text: String,
    pub(super) source: Source,
    pub(super) is_put: bool,
    pub(super) is_undone: bool,
    key: Option<String>,
}

impl RecordedEffect {
    fn new(key: Option<String>, text: String, source: Source) -> Self {
        Self { text, source, is_put: false, is_undone: false, key }
    }

    /// The key and the text.
    pub(super) fn request(&self) -> (Option<String>, String) {
        (self.key.clone(), self.text.clone())
    }

    /// Whether an undone run must not leave it behind.
    pub(super) fn needs_undo(&self) -> bool {
        let Marks { undoes, is_lasting } = &self.source.marks;
        !self.is_undone && !is_lasting && undoes.is_empty()
    }
}

/// Each method returns a remark for the story.
impl World {
    pub(super) fn append(&mut self, what: String, source: Source) -> &'static str {
        self.act(RecordedEffect::new(None, what, source))
    }

    pub(super) fn keyed(&mut self, key: String, what: String, source: Source) -> &'static str {
        let Some(first) = self.keys.get(&key) else {
            self.keys.insert(key.clone(), what.clone());
            return self.act(RecordedEffect::new(Some(key), what, source));
        };
        if *first != what {
            self.conflict.get_or_insert(format!("one key was used for {first:?} and for {what:?}"));
        }
        " (ignored, the key is known)"
    }

    pub(super) fn put(&mut self, key: String, value: String, source: Source) -> &'static str {
        source.marks.undoes.iter().for_each(|of| _ = self.take_back(of));
        let deed = RecordedEffect::new(Some(key.clone()), format!("put {key} = {value}"), source);
        self.deeds.push(RecordedEffect { is_put: true, ..deed });
        self.values.insert(key, value);
        ""
    }

    fn act(&mut self, deed: RecordedEffect) -> &'static str {
        let mut is_miss = !deed.source.marks.undoes.is_empty();
        for of in &deed.source.marks.undoes {
            let Some(result) = self.take_back(of) else { continue };
            is_miss = false;
            if let Err(text) = result {
                self.conflict.get_or_insert(format!(
                    "the effect {text:?} was undone twice, by {:?}: pass the undo's `s.key()` to the receiver",
                    deed.text
                ));
            }
        }
        if is_miss {
            self.misses.push(deed);
            return " (there is nothing to undo)";
        }
        self.effects.push(deed.text.clone());
        self.deeds.push(deed);
        ""
    }

    /// Undoes the last effect with this key or text, or all writes of this key. Returns `None` if
    /// there is none, and the text of one that is undone already.
    fn take_back(&mut self, of: &str) -> Option<Result<(), String>> {
        let is_meant = |it: &&mut RecordedEffect| {
            it.source.marks.undoes.is_empty() && (it.key.as_deref() == Some(of) || it.text == of)
        };
        let mut found = None;
        for deed in self.deeds.iter_mut().rev().filter(is_meant) {
            if deed.is_undone {
                found.get_or_insert_with(|| Err(deed.text.clone()));
            } else if deed.is_put || found != Some(Ok(())) {
                (deed.is_undone, found) = (true, Some(Ok(())));
            }
        }
        found
    }
}
