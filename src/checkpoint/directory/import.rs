//! Whether the directory's tasks have rows in a store (Rule 43).

use super::{DataDirectory, DirectoryError};
use crate::rules::import::ImportStage;

impl DataDirectory {
    /// The stage that was recorded last.
    pub(crate) fn import_stage(&self) -> ImportStage {
        self.identity.lock().import.unwrap_or_default()
    }

    pub(crate) fn save_import_stage(&self, stage: ImportStage) -> Result<(), DirectoryError> {
        self.save(|identity| identity.import = Some(stage))
    }
}
