//! `regent template`: templates, which define what sessions run.

pub mod apply;

use std::path::PathBuf;

use clap::Subcommand;
use regent_client::Client;
use regent_types::TemplateName;
use regent_types::template::Template;

use crate::linux_only::LinuxOnly;
use crate::output::{self, Format, or_dash};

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
    /// Create or update templates from files or folders.
    #[command(after_help = APPLY_HELP)]
    Apply {
        /// YAML or JSON file with one or more manifests, a folder of such files, or `-` for standard input.
        #[arg(long, short, required = true, num_args = 1..)]
        file: Vec<PathBuf>,
        /// Check the manifests, but store nothing.
        #[arg(long)]
        dry_run: bool,
    },
    Install(LinuxOnly),
    /// List templates.
    List,
    /// Print a template as JSON. The output can be edited and applied again, unless the template has changed since.
    Get {
        /// Name of the template.
        name: TemplateName,
    },
    /// Delete a template. Its sessions keep running, but those of a reserved template can no longer be opened.
    Delete {
        /// Name of the template.
        name: TemplateName,
    },
}

const COLUMNS: [&str; 8] = [
    "NAME", "BUILT-IN", "IMAGE", "COMMAND", "CPU", "MEMORY", "AGE", "SIZES",
];
/// Characters of a command that a table shows.
const MAX_COMMAND_CHARS: usize = 40;

fn row(t: &Template) -> Vec<String> {
    let spec = &t.manifest.spec;
    let image = (!spec.base_image.is_empty()).then_some(&spec.base_image);
    let words = spec
        .command
        .iter()
        .chain(&spec.args)
        .flat_map(|text| text.split_whitespace());
    let mut command = words.collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = command.char_indices().nth(MAX_COMMAND_CHARS) {
        command.replace_range(end.., "...");
    }
    let first = spec.sizes.first().map_or_default(|size| size.resources);
    let sizes: Vec<_> = spec.sizes.iter().map(|size| size.name.as_str()).collect();
    vec![
        t.name.to_string(),
        t.built_in.to_string(),
        or_dash(image),
        or_dash((!command.is_empty()).then_some(&command)),
        or_dash(first.cpu.or(spec.default_resources.cpu).as_ref()),
        or_dash(first.memory.or(spec.default_resources.memory).as_ref()),
        output::age(t.created_at),
        sizes.join(","),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Apply { file, dry_run } => {
            let report = apply::apply(client, &file, dry_run).await?;
            let applied = report.applied.len();
            let failures = report.failures;
            match &*report.applied {
                [] => {}
                [one] if failures == 0 && !file[0].is_dir() => output::record(format, one, &COLUMNS, row)?,
                all => output::records(format, all, &COLUMNS, row)?,
            }
            if dry_run {
                output::note("dry run: nothing was stored");
            }
            anyhow::ensure!(
                failures == 0,
                "{failures} of {} manifests failed",
                failures + applied
            );
            Ok(())
        }
        Command::List => {
            let templates = client.all_templates().await?;
            output::records(format, &templates, &COLUMNS, row)?;
            for template in &templates {
                if let Some(why) = &template.unavailable {
                    output::note(&format!("{} is unavailable: {why}", template.name));
                }
            }
            Ok(())
        }
        Command::Get { name } => output::document(format, &client.template(&name).await?),
        Command::Delete { name } => Ok(client.delete_template(&name).await?),
    }
}
