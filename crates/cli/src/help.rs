//! Groups the commands in `regent --help` by who needs them. clap can list subcommands under one heading only.

use std::fmt::Write as _;

/// Headings with their commands. A test checks that each command has a group.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Try it, or build on it",
        &["dev", "agent", "command", "lease", "events"],
    ),
    (
        "Work in sessions",
        &[
            "login",
            "logout",
            "whoami",
            "context",
            "session",
            "home",
            "secret",
            "ssh",
            "ssh-config",
        ],
    ),
    (
        "Manage people and templates",
        &["template", "user", "token", "provider", "apply"],
    ),
    (
        "Operate a cluster",
        &["init", "join", "leave", "cluster", "server", "ca", "debug"],
    ),
    ("This program", &["version", "completion", "man"]),
];

/// Returns the root command with a help text that lists its visible subcommands in groups.
pub(crate) fn with_groups(root: clap::Command) -> clap::Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = write!(template, "\n{header}{heading}:{header:#}\n");
        let commands = names.iter().filter_map(|name| root.find_subcommand(name));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            let about = command.get_about().map_or_default(ToString::to_string);
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(
        template,
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let tree = crate::args::tree();
        let mut commands = tree
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect::<Vec<_>>();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        grouped.push("internal");
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
