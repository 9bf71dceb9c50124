//! `regent template`: templates, which define what sessions run.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Subcommand;
use regent_client::Client;
use regent_types::TemplateName;
use regent_types::template::{Manifest, Template};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::input;
use crate::output::{self, Format, or_dash};
use crate::usage_error::UsageError;

const APPLY_HELP: &str = "\
Example of a manifest:
  metadata:
    name: sleeper
  spec:
    command: [sleep, \"600\"]
    defaultResources: { cpu: 100m, memory: 64Mi }

`regent template get demo` prints a complete one.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update a template from a file.
    #[command(after_help = APPLY_HELP)]
    Apply {
        /// YAML or JSON file with the manifest, or `-` for standard input.
        #[arg(long, short)]
        file: PathBuf,
    },
    /// List templates.
    List,
    /// Print a template as JSON. The output can be edited and applied again.
    Get {
        /// Name of the template.
        name: TemplateName,
    },
    /// Delete a template. Existing sessions are not affected.
    Delete {
        /// Name of the template.
        name: TemplateName,
    },
}

const COLUMNS: [&str; 6] = ["NAME", "BUILT-IN", "IMAGE", "COMMAND", "CPU", "MEMORY"];

fn row(t: &Template) -> Vec<String> {
    let spec = &t.manifest.spec;
    let image = (!spec.base_image.is_empty()).then_some(&spec.base_image);
    vec![
        t.name.to_string(),
        t.built_in.to_string(),
        or_dash(image),
        [spec.command.as_slice(), spec.args.as_slice()].concat().join(" "),
        or_dash(spec.default_resources.cpu.as_ref()),
        or_dash(spec.default_resources.memory.as_ref()),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Apply { file } => {
            let text =
                input::read(&file).map_err(|e| UsageError(format!("cannot read {}: {e}", file.display())))?;
            let manifest =
                parse_manifest(&text).with_context(|| format!("invalid template in {}", file.display()))?;
            let template = client.apply_template(&manifest).await?;
            output::record(format, &template, &COLUMNS, row)
        }
        Command::List => output::records(format, &client.all_templates().await?, &COLUMNS, row),
        Command::Get { name } => output::json(&client.template(&name).await?),
        Command::Delete { name } => Ok(client.delete_template(&name).await?),
    }
}

/// Parses a manifest, or the output of `regent template get`, which contains one. Unknown keys are an error.
fn parse_manifest(text: &str) -> anyhow::Result<Manifest> {
    #[derive(Deserialize)]
    struct Shape {
        manifest: Option<IgnoredAny>,
    }
    let (shape, _) = parse::<Shape>(text)?;
    let (manifest, unknown) = if shape.manifest.is_some() {
        let (template, unknown) = parse::<Template>(text)?;
        let (name, manifest_name) = (&template.name, &template.manifest.metadata.name);
        anyhow::ensure!(
            name == manifest_name,
            "name is {name}, but manifest.metadata.name is {manifest_name}: set both to the same name"
        );
        (template.manifest, unknown)
    } else {
        parse(text)?
    };
    anyhow::ensure!(unknown.is_empty(), "unknown keys: {}", unknown.join(", "));
    Ok(manifest)
}

/// Parses JSON or YAML. Also returns the unknown keys.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> anyhow::Result<(T, Vec<String>)> {
    let mut unknown = Vec::new();
    let on_unknown = |path: serde_ignored::Path<'_>| unknown.push(path.to_string());
    let value = if text.trim_start().starts_with('{') {
        let mut json = serde_json::Deserializer::from_str(text);
        let value = serde_ignored::deserialize(&mut json, on_unknown)?;
        json.end()?;
        value
    } else {
        serde_saphyr::with_deserializer_from_str(text, |yaml| serde_ignored::deserialize(yaml, on_unknown))?
    };
    Ok((value, unknown))
}

#[cfg(test)]
mod tests {
    use regent_types::Time;

    use super::*;

    const YAML: &str =
        "metadata:\n  name: mine\nspec:\n  command: [sleep, \"9\"]\n  defaultResources:\n    cpu: 2\n";

    #[test]
    fn yaml_and_output_of_get_can_be_applied() {
        let manifest = parse_manifest(YAML).unwrap();
        assert_eq!(manifest.spec.command, ["sleep", "9"]);
        let mut template = Template {
            name: manifest.metadata.name.clone(),
            built_in: false,
            manifest: manifest.clone(),
            created_at: Time(0),
            updated_at: Time(0),
        };
        let printed = serde_json::to_string_pretty(&template).unwrap();
        assert_eq!(parse_manifest(&printed).unwrap(), manifest);
        template.name = "other".parse().unwrap();
        let printed = serde_json::to_string(&template).unwrap();
        assert!(parse_manifest(&printed).is_err());
    }

    #[test]
    fn error_lists_unknown_keys() {
        for text in [
            format!("{YAML}  comand: [x]\nlabels: {{}}\n"),
            r#"{"metadata":{"name":"a"},"spec":{"comand":[]},"labels":{}}"#.to_owned(),
        ] {
            let error = parse_manifest(&text).unwrap_err().to_string();
            assert_eq!(error, "unknown keys: spec.comand, labels");
        }
    }
}
