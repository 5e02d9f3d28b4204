//! The tasks that a build declares, with the arguments that it gives them (Rule 49).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{EncodeError, RegisterError};
use crate::rules::declared::DeclaredNames;
use crate::rules::ids::{Kind, Name};

#[derive(Debug, Default)]
pub(crate) struct Declarations(BTreeMap<Name, (Kind, Bytes)>);

impl Declarations {
    pub(crate) fn add(
        &mut self,
        name: &str,
        kind: &str,
        args: Result<Bytes, EncodeError>,
    ) -> Result<(), RegisterError> {
        let refuse = |why: String| RegisterError::Declaration { name: name.to_owned(), why };
        let name = Name::new(name).map_err(|error| refuse(error.to_string()))?;
        let args = args.map_err(|error| refuse(error.to_string()))?;
        if self.0.contains_key(&name) {
            return Err(refuse("the name is declared twice: give each task its own name".into()));
        }
        if self.0.len() >= DeclaredNames::MAX {
            return Err(refuse(format!(
                "a node declares at most {} tasks: let each task do the work of several",
                DeclaredNames::MAX
            )));
        }
        self.0.insert(name, (Kind::new(kind)?, args));
        Ok(())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Name, &Kind)> {
        self.0.iter().map(|(name, (kind, _))| (name, kind))
    }

    pub(crate) fn has_name(&self, name: &Name) -> bool {
        self.0.contains_key(name)
    }

    /// The encoded arguments of a task, if this build declares it.
    pub(crate) fn args(&self, name: &Name, kind: &Kind) -> Option<&Bytes> {
        self.0.get(name).filter(|(declared, _)| declared == kind).map(|(_, args)| args)
    }
}
