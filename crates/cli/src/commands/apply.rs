//! `regent apply`: creates and updates the records that files describe.
//!
//! A run has three phases:
//!
//! 1. [`documents`] reads the files, and [`resource`] parses each document by its kind, and sorts them.
//! 2. The module of each kind compares its document with the [`cluster`]. It returns a [`plan`]: the fields that differ, and the
//!    requests that would change them.
//! 3. Unless an error was found, the requests of the plans with a difference are sent in order.
//!
//! `template apply` and `provider apply` use the same loader and the same requests, without the second phase.
//!
//! Invariants: nothing is written before all documents are checked, nothing is written for a record that equals its document, no
//! record is deleted, and no output has a secret.

mod agent;
mod cluster;
pub(crate) mod documents;
pub(crate) mod findings;
mod form;
mod icons;
mod plan;
mod prefix;
pub(crate) mod provider;
mod quota;
mod resource;
mod scalars;
pub(crate) mod template;
mod user;

use std::path::PathBuf;

use futures::StreamExt as _;
use regent_client::Client;
use serde::Serialize;

use self::cluster::{Cluster, Needs};
use self::findings::Findings;
use self::plan::{Action, Change, Plan};
use self::resource::{Entry, Id, Kind, Resource};
use crate::output::{self, Format};

/// Number of templates that are compared concurrently. Each takes two requests.
const CONCURRENT_TEMPLATES: usize = 8;

const HELP: &str = "\
Kinds: User, DefaultQuota, Agent, LeasePrefix, Provider and Template. Nothing is deleted. A provider
or a template is replaced as a whole; in the other kinds, an omitted field keeps its value.

Example of a file:
  kind: User
  metadata: { name: ci }
  ---
  kind: Agent
  metadata: { name: web-1 }
  spec:
    labels: { role: web }
    senders: { users: [ci] }";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ApplyArgs {
    /// YAML or JSON file with one or more manifests, a folder of such files, or `-` for standard input.
    #[arg(long, short, required = true, num_args = 1..)]
    file: Vec<PathBuf>,
    /// Show the difference, but store nothing.
    #[arg(long)]
    dry_run: bool,
}

/// A plan with its source.
struct Step<'a> {
    id: Id,
    /// File, line and record, for errors.
    source: String,
    plan: Plan<'a>,
}

/// The result for one record.
#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    id: Id,
    action: Action,
    changes: Vec<Change>,
}

/// Applies the files, and prints the difference.
pub(crate) async fn run(client: &Client, args: &ApplyArgs, format: Format) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    let mut entries = resource::read(&args.file, &mut findings)?;
    require_valid(&findings)?;
    template::load_icons(entries.iter_mut().filter_map(Entry::template), &mut findings).await;
    let steps = compare(client, entries, &mut findings).await?;
    findings.print_warnings();
    require_valid(&findings)?;

    // The output comes after the last write, so that a closed pipe cannot end the run halfway.
    let mut outcomes = Vec::new();
    for Step { id, source, plan } in steps {
        let is_due = plan.action != Action::Keep && !args.dry_run;
        if is_due && let Err(error) = plan.write.await {
            // The failed request matters more than a failed output.
            let _ = print(format, &outcomes);
            return Err(error.context(format!("stopped at {source}")));
        }
        outcomes.push(Outcome {
            id,
            action: plan.action,
            changes: plan.changes,
        });
    }
    print(format, &outcomes)?;
    if args.dry_run {
        output::note("dry run: nothing was stored");
    }
    Ok(())
}

fn require_valid(findings: &Findings) -> anyhow::Result<()> {
    match findings.failures() {
        0 => Ok(()),
        1 => anyhow::bail!("found 1 error; nothing was stored"),
        count => anyhow::bail!("found {count} errors; nothing was stored"),
    }
}

/// Returns the plans of all entries, in the order of their writes. It only reads.
async fn compare<'a>(
    client: &'a Client,
    entries: Vec<Entry>,
    findings: &mut Findings,
) -> anyhow::Result<Vec<Step<'a>>> {
    let has = |kind: Kind| entries.iter().any(|entry| entry.id.kind == kind);
    let needs = Needs {
        users: has(Kind::User) || has(Kind::DefaultQuota),
        agents: has(Kind::Agent),
        prefixes: has(Kind::LeasePrefix),
    };
    let mut cluster = Cluster::read(client, needs).await?;

    let mut steps = Vec::new();
    let mut templates = Vec::new();
    for Entry { id, place, resource } in entries {
        let source = format!("{place}: {id}");
        let planned = match resource {
            Resource::Provider(settings) => settings.plan(client, findings).await,
            Resource::DefaultQuota(limits) => Ok(quota::plan(limits, client, &mut cluster)),
            Resource::User(manifest) => user::plan(manifest, client, &mut cluster),
            Resource::Agent(manifest) => agent::plan(*manifest, client, &mut cluster, findings),
            Resource::LeasePrefix(prefix) => prefix.plan(client, &cluster),
            Resource::Template(manifest) => {
                templates.push((id, source, manifest));
                continue;
            }
        };
        match planned {
            Ok(plan) => steps.push(Step { id, source, plan }),
            Err(error) => findings.fail_or_abort(&source, error)?,
        }
    }
    // Templates are the last kind, and none depends on another.
    let mut templates = futures::stream::iter(templates)
        .map(async |(id, source, manifest)| (id, source, manifest.plan(client, &cluster).await))
        .buffered(CONCURRENT_TEMPLATES);
    while let Some((id, source, planned)) = templates.next().await {
        match planned {
            Ok((plan, warnings)) => {
                for warning in warnings {
                    findings.warn(warning, &id.name);
                }
                steps.push(Step { id, source, plan });
            }
            Err(error) => findings.fail_or_abort(&source, error)?,
        }
    }
    // An admin who gives up her role needs it for all other writes.
    steps.sort_by_key(|step| step.id.kind == Kind::User && cluster.is_caller(&step.id.name));
    Ok(steps)
}

fn print(format: Format, outcomes: &[Outcome]) -> anyhow::Result<()> {
    let changed = outcomes.iter().filter(|outcome| outcome.action != Action::Keep);
    match format {
        Format::Json | Format::Yaml => output::document(format, &outcomes)?,
        Format::Name => {
            for outcome in changed {
                output::line(outcome.id.to_string())?;
            }
        }
        Format::Table => {
            for outcome in changed {
                output::line(format!("{} {}", outcome.action.as_str(), outcome.id))?;
                for change in &outcome.changes {
                    output::line(format!("  {change}"))?;
                }
            }
            let count = |action: Action| outcomes.iter().filter(|outcome| outcome.action == action).count();
            let [new, changed, unchanged] = [Action::Create, Action::Update, Action::Keep].map(count);
            output::line(format!("{new} new, {changed} changed, {unchanged} unchanged"))?;
        }
    }
    Ok(())
}
