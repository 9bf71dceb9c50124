//! Keeps the forwardings that a user has set for all hosts away from sessions, which could use her agent, screen and ports.
//!
//! A setting at the top of her file would also override those for a named session, and none cancels a single `RemoteForward`. So
//! [`exclude_sessions`] narrows her lines, and each connection checks [`inherited_by`] for the rest, such as `Host anna-*`.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context as _, ensure};
use regent_types::SessionName;

/// Keywords, in the lower case in which `ssh -G` prints them.
const KEYWORDS: [&str; 6] = [
    "dynamicforward",
    "forwardagent",
    "forwardx11",
    "localforward",
    "remoteforward",
    "tunnel",
];
const EXCLUSION: &str = "!*.regent";

/// Returns the forwardings that reach a session through a pattern that also fits other hosts.
pub(super) fn inherited_by(session: &SessionName) -> anyhow::Result<Vec<String>> {
    // No setting names these hosts, but wildcards fit them like the session.
    let of_session = forwardings_of(&format!("{session}.any--context.regent"))?;
    if of_session.is_empty() {
        return Ok(Vec::new());
    }
    let of_other = forwardings_of(&format!("{session}.any--context.invalid"))?;
    Ok(of_session.intersection(&of_other).cloned().collect())
}

/// Says what is wrong with these forwardings, and what to do.
pub(super) fn explain(forwardings: &[String]) -> String {
    format!(
        "`{}` is set for other hosts, and would reach this session. Add `{EXCLUSION}` to its line `Host`. \
         For `Host *` in your main file, `regent ssh-config --install` does that. \
         To give it to a session, name that session without a wildcard",
        forwardings.join("`, `")
    )
}

fn forwardings_of(host: &str) -> anyhow::Result<BTreeSet<String>> {
    let output = Command::new("ssh").args(["-G", "-l", "regent", host]).output();
    let output = output.context("cannot run ssh; install the OpenSSH client")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "ssh rejects its settings: {}",
        errors.trim()
    );
    let settings = String::from_utf8_lossy(&output.stdout);
    let forwardings = settings.lines().filter(|line| is_forwarding(line));
    // ssh has expanded `%h`, which would make one setting look like two.
    Ok(forwardings.map(|line| line.replace(host, "%h")).collect())
}

/// Puts each forwarding for all hosts into a section that excludes sessions. Returns the new text, and these forwardings.
pub(super) fn exclude_sessions(settings: &str) -> (String, Vec<&str>) {
    let mut text = Vec::new();
    let mut excluded = Vec::new();
    // The patterns of the current section, if it applies to all hosts.
    let mut patterns = Some("*".to_owned());
    for line in settings.split('\n') {
        match words_of(line).as_slice() {
            [keyword, hosts @ ..] if keyword.eq_ignore_ascii_case("host") => {
                let has = |pattern: &str| hosts.contains(&pattern);
                patterns = (has("*") && !has(EXCLUSION)).then(|| hosts.join(" "));
            }
            [keyword, criteria @ ..] if keyword.eq_ignore_ascii_case("match") => {
                patterns = criteria
                    .join(" ")
                    .eq_ignore_ascii_case("all")
                    .then(|| "*".to_owned());
            }
            _ => {}
        }
        match &patterns {
            Some(patterns) if is_forwarding(line) => {
                text.push(format!("Host {patterns} {EXCLUSION}\n{line}\nHost {patterns}"));
                excluded.push(line.trim());
            }
            Some(_) | None => text.push(line.to_owned()),
        }
    }
    (text.join("\n"), excluded)
}

fn is_forwarding(line: &str) -> bool {
    match *words_of(&line.to_ascii_lowercase()).as_slice() {
        [keyword, value, ..] => KEYWORDS.contains(&keyword) && value != "no" && value != "false",
        _ => false,
    }
}

/// Returns the words before a comment. ssh ignores the case of keywords, but not that of the patterns of `Host`.
fn words_of(line: &str) -> Vec<&str> {
    let words = line.split([' ', '\t', '\r', '=']).filter(|word| !word.is_empty());
    words
        .take_while(|word| !word.starts_with('#'))
        .map(|word| word.trim_matches('"'))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_forwardings_for_all_hosts_are_narrowed() {
        for (before, after) in [
            (
                "ForwardAgent=yes\n",
                "Host * !*.regent\nForwardAgent=yes\nHost *\n",
            ),
            (
                "host * !Prod # all\n  RemoteForward 1 a:1\n  User b",
                "host * !Prod # all\nHost * !Prod !*.regent\n  RemoteForward 1 a:1\nHost * !Prod\n  User b",
            ),
            (
                "Match all\nTunnel yes",
                "Match all\nHost * !*.regent\nTunnel yes\nHost *",
            ),
        ] {
            assert_eq!(exclude_sessions(before).0, after);
            assert_eq!(exclude_sessions(after), (after.to_owned(), Vec::new()));
        }
        for kept in [
            "ForwardAgent no",
            "# ForwardAgent yes",
            "Host lab.regent\nForwardAgent yes",
            "Host *.regent\nForwardX11 yes",
            "Match user a\nForwardAgent yes",
        ] {
            assert_eq!(exclude_sessions(kept).0, kept);
        }
    }
}
