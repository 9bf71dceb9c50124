//! Writes the results of a run to files: all values as JSON, and the tables as Markdown.

use std::path::Path;

use crate::report::Report;

impl Report {
    /// Writes `bench.json` and `bench.md`.
    pub(crate) fn write(&self, folder: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(folder)?;
        std::fs::write(folder.join("bench.json"), serde_json::to_string_pretty(self)?)?;
        std::fs::write(folder.join("bench.md"), self.text())?;
        Ok(())
    }
}
