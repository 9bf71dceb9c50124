//! Prints the output of commands as tables, JSON or YAML. All writes to stdout go through this file.
//!
//! Invariants: a failed write is reported as an error, and text from records is inert. It cannot control the terminal,
//! start a line of its own, or change the direction of the text around it.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

use futures::{Stream, StreamExt as _};
use regent_types::Time;
use serde::Serialize;
use tabwriter::TabWriter;

use crate::os;

/// Format of records on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
#[expect(missing_docs, reason = "clap would print them in the help of each command")]
pub enum Format {
    #[default]
    Table,
    Json,
    Yaml,
    Name,
}

/// Error while writing to stdout.
#[derive(Debug, thiserror::Error)]
#[error("cannot write the output")]
pub struct WriteError(#[from] io::Error);

/// Returns whether a command failed because the reader of its output, such as `head`, has closed the pipe.
pub fn is_closed(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<WriteError>()
        .is_some_and(|error| error.0.kind() == io::ErrorKind::BrokenPipe)
}

/// Returns stdout, for binary output. The caller must report write errors.
#[expect(
    clippy::disallowed_methods,
    reason = "all writes to stdout go through this module"
)]
pub fn stdout() -> io::Stdout {
    io::stdout()
}

/// Returns stdout for asynchronous writes of binary output.
pub(crate) fn async_stdout() -> tokio::io::Stdout {
    tokio::io::stdout()
}

/// Writes text without changes.
pub fn text(text: &str) -> Result<(), WriteError> {
    bytes(text.as_bytes())
}

/// Writes binary output.
pub fn bytes(bytes: &[u8]) -> Result<(), WriteError> {
    let mut out = stdout().lock();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Prints a line of text and escapes control characters.
pub fn line(line: impl AsRef<str>) -> Result<(), WriteError> {
    text(&format!("{}\n", printable(line.as_ref())))
}

/// Prints a shell command that sets a variable. Its value may come from a hostile server.
pub(crate) fn export(name: &str, value: &str) -> Result<(), WriteError> {
    line(format!("export {name}={}", shell_word(value)))
}

/// Quotes a text unless all shells read it literally.
fn shell_word(text: &str) -> String {
    if text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    {
        return text.to_owned();
    }
    // In fish, a backslash also works within single quotes.
    let text = printable(text);
    let parts: Vec<_> = text.split('\\').map(|part| part.replace('\'', r"'\''")).collect();
    format!("'{}'", parts.join(r"'\\'"))
}

/// Prints a message on stderr, as one line.
pub fn note(text: &str) {
    note_lines(&printable(text));
}

/// Prints a message of several lines on stderr. All but the first are indented, so none looks like another message.
pub fn note_lines(text: &str) {
    // One write, because other processes may share stderr, such as the program of `lease hold`.
    // There is no other place to report a failed write.
    let _ = io::stderr().write_all(message(text).as_bytes());
}

/// Prints an error with its causes on stderr.
pub fn error(error: &anyhow::Error) {
    note_lines(&with_causes(error));
    let problem = error
        .downcast_ref::<regent_client::Error>()
        .and_then(regent_client::Error::problem);
    if let Some(next) = problem.and_then(regent_types::Problem::next_action) {
        note(&next.with_command());
    }
}

/// Joins an error and its causes. Errors of the client quote records, so they lose their line breaks.
fn with_causes(error: &anyhow::Error) -> String {
    let causes = error.chain().map(|cause| {
        let text = cause.to_string();
        if cause.is::<regent_client::Error>() {
            printable(&text).into_owned()
        } else {
            text
        }
    });
    causes.collect::<Vec<_>>().join(": ")
}

fn message(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(printable).collect();
    format!("regent: {}\n", lines.join("\n  "))
}

/// Removes colours and overwritten text from the output of a program. Other control characters are escaped when it is printed.
pub(crate) fn plain(output: &str) -> String {
    let lines = output.lines().map(|line| {
        let mut parts = line
            .rsplit('\r')
            .find(|part| !part.is_empty())
            .unwrap_or_default()
            .split("\x1b[");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |line, part| {
            line + part
                .split_once(|c: char| c.is_ascii_alphabetic())
                .unwrap_or_default()
                .1
        })
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Escapes control characters, and replaces line breaks and tabs with spaces. Records contain text from users and agents,
/// which could otherwise control the terminal.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |character, escaped| match character {
        '\n' | '\r' | '\t' => escaped.push(' '),
        _ => escaped.extend(character.escape_default()),
    })
}

/// Adds a final newline, and escapes the control characters that JSON allows in strings.
fn json_text(mut json: String) -> String {
    json.push('\n');
    let escaped = escaped(&json, |character, escaped| match character {
        '\n' => escaped.push(character),
        _ => {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        }
    });
    escaped.into_owned()
}

fn escaped(text: &str, escape: impl Fn(char, &mut String)) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_control(character) {
            escape(character, &mut escaped);
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

/// Returns true for control characters, and for those of Unicode that separate lines or set the direction of text.
fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Prints records as a table with one row each, as their first column, or as an array.
pub fn records<R: Serialize>(
    format: Format,
    records: &[R],
    columns: &[&str],
    row: impl Fn(&R) -> Vec<String>,
) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => document(format, &records),
        Format::Name => Ok(records.iter().try_for_each(|record| line(&row(record)[0]))?),
        Format::Table => Ok(bytes(&table(columns, records.iter().map(row))?)?),
    }
}

fn table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    let mut table = TabWriter::new(&mut text).minwidth(0);
    writeln!(table, "{}", columns.join("\t"))?;
    for row in rows {
        // A gap would shift the later columns for `awk` and `cut`.
        let cells: Vec<_> = row
            .iter()
            .map(|cell| printable(if cell.trim().is_empty() { "-" } else { cell }))
            .collect();
        writeln!(table, "{}", cells.join("\t").trim_end())?;
    }
    table.flush()?;
    Ok(text)
}

/// Prints one record as a table with a single row, or as an object.
pub(crate) fn record<R: Serialize>(
    format: Format,
    record: &R,
    columns: &[&str],
    row: impl Fn(&R) -> Vec<String>,
) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => document(format, record),
        Format::Table | Format::Name => records(format, std::slice::from_ref(record), columns, row),
    }
}

/// Prints a record as YAML if that is the format, and otherwise as indented JSON.
pub fn document(format: Format, record: &impl Serialize) -> anyhow::Result<()> {
    if format == Format::Yaml {
        return Ok(text(&yaml_text(record)?)?);
    }
    Ok(text(&json_text(serde_json::to_string_pretty(record)?))?)
}

/// Prints JSON text that a node has sent.
pub(crate) fn json(json: &str) -> Result<(), WriteError> {
    // These can only be white space, which must not be escaped.
    text(&json_text(json.replace(['\r', '\t'], " ")))
}

/// Prints one record of a stream: as a YAML document if that is the format, and otherwise as JSON on a single line.
pub(crate) fn item(format: Format, record: &impl Serialize) -> anyhow::Result<()> {
    if format == Format::Yaml {
        return Ok(text(&format!("---\n{}", yaml_text(record)?))?);
    }
    Ok(text(&json_text(serde_json::to_string(record)?))?)
}

fn yaml_text(record: &impl Serialize) -> anyhow::Result<String> {
    let yaml = serde_saphyr::to_string(record)?;
    if yaml.contains(|character: char| is_control(character) && character != '\n') {
        // JSON is valid YAML, and can escape all of them.
        return Ok(json_text(serde_json::to_string_pretty(record)?));
    }
    Ok(yaml)
}

/// Prints the items of a stream as they arrive, until the stream ends or the reader of the output closes the pipe.
pub(crate) async fn follow<T, E>(
    mut items: impl Stream<Item = Result<T, E>> + Unpin,
    mut print: impl FnMut(T) -> anyhow::Result<()>,
) -> anyhow::Result<()>
where
    anyhow::Error: From<E>,
{
    let mut closed = std::pin::pin!(os::closed(stdout()));
    loop {
        let item = tokio::select! {
            () = &mut closed => return Ok(()),
            item = items.next() => item,
        };
        match item {
            Some(item) => print(item?)?,
            None => return Ok(()),
        }
    }
}

/// Returns the text of a value, or a dash if there is none.
pub fn or_dash<T: ToString>(value: Option<&T>) -> String {
    value.map_or_else(|| "-".to_owned(), ToString::to_string)
}

/// Returns a used amount with its limit, if there is one.
pub(crate) fn used_of<T: std::fmt::Display>(used: &T, limit: Option<&T>) -> String {
    limit.map_or_else(|| used.to_string(), |limit| format!("{used}/{limit}"))
}

/// Returns the time that has passed since `time` in a single unit, such as `90s` or `3h`.
pub(crate) fn age(time: Time) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match now.as_secs().saturating_sub(time.millis() / 1000) {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Prints the version of this program.
pub(crate) fn version(format: Format) -> anyhow::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    match format {
        Format::Table | Format::Name => Ok(line(format!("regent {version}"))?),
        Format::Json | Format::Yaml => item(
            format,
            &serde_json::json!({
                "version": version,
                "protocol": regent_types::frame::PROTOCOL,
            }),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `eval "$(regent login --print)"` ran commands that the server had put into the token.
    #[test]
    #[cfg(unix)]
    fn shell_reads_each_value_as_text() {
        for value in [
            "a-b_1",
            "",
            "x;echo${IFS}y",
            "'$(echo y)'",
            r"\';echo y;'\",
            "`echo y` ~ #",
        ] {
            let script = format!("V={}; printf %s \"$V\"", shell_word(value));
            let output = std::process::Command::new("sh")
                .args(["-c", &script])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), value);
        }
    }

    /// A handler's error could print a line that looked like a message of this program.
    #[test]
    fn text_in_an_error_starts_no_line_of_its_own() {
        let remote = regent_client::Error::Program("no\nregent: done".to_owned());
        let error = anyhow::Error::new(remote).context("first\nsecond");
        assert_eq!(
            message(&with_causes(&error)),
            "regent: first\n  second: no regent: done\n"
        );
    }

    /// U+202E reversed the rest of a row.
    #[test]
    fn direction_marks_and_line_separators_are_escaped() {
        let text = "ä\u{202e}b\u{2067}\u{2028}ש";
        assert_eq!(printable(text), r"ä\u{202e}b\u{2067}\u{2028}ש");
        let json = json_text(serde_json::to_string(text).unwrap());
        assert_eq!(json, "\"ä\\u202eb\\u2067\\u2028ש\"\n");
        let yaml = yaml_text(&[text]).unwrap();
        assert!(!yaml.contains('\u{202e}'), "{yaml}");
        assert_eq!(serde_saphyr::from_str::<[String; 1]>(&yaml).unwrap(), [text]);
    }

    #[test]
    fn columns_are_aligned_by_their_width_on_the_screen() {
        let rows = [["日本語", "", " "], ["x", "long", "a\tb "]].map(|row| row.map(str::to_owned).to_vec());
        let table = table(&["NAME", "A", "B"], rows.into_iter()).unwrap();
        assert_eq!(
            String::from_utf8(table).unwrap(),
            "NAME    A     B\n日本語  -     -\nx       long  a b\n"
        );
    }

    /// Text from users could change the screen or add rows to a table.
    #[test]
    fn control_characters_are_escaped() {
        let text = "a\x1b[2J\u{9b}1m\nb";
        let table = table(&["REASON"], std::iter::once(vec![text.to_owned()])).unwrap();
        assert_eq!(table, b"REASON\na\\u{1b}[2J\\u{9b}1m b\n");
        let yaml = yaml_text(&[text]).unwrap();
        assert!(!yaml.contains(['\x1b', '\u{9b}']), "{yaml}");
        assert_eq!(serde_saphyr::from_str::<[String; 1]>(&yaml).unwrap(), [text]);
        assert_eq!(plain("1 %\r2 %\r\n\x1b[1;31mred\x1b[0m!\x1b["), "2 %\nred!");
        let json = json_text(serde_json::to_string(text).unwrap());
        assert!(!json.trim_end().contains(char::is_control), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
