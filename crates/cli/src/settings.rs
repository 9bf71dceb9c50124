//! Reads environment variables, and the configuration file that names the data folder of a local node.

use std::path::Path;

use figment::Figment;
use figment::providers::{Data, Format as _, Toml};

use crate::input;
use crate::usage_error::UsageError;

/// Reads a configuration file without checking its keys.
pub fn read_unchecked(file: &Path) -> Result<serde_json::Value, UsageError> {
    let content = Figment::new().merge(toml(file)?).extract();
    content.map_err(|error| UsageError(format!("invalid configuration file {}: {error}", file.display())))
}

/// Opens a configuration file, which may be a pipe.
pub fn toml(file: &Path) -> Result<Data<Toml>, UsageError> {
    if file.is_file() {
        // Errors of this provider name the file.
        return Ok(Toml::file(file).search(false).required(true));
    }
    input::read(file)
        .map(|text| Toml::string(&text))
        .map_err(|error| {
            UsageError(format!(
                "cannot read configuration file {}: {error}",
                file.display()
            ))
        })
}

/// Returns the value of an environment variable, unless it is empty.
pub fn from_environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
