//! Keeps the output of a session from controlling the user's terminal. Output to a pipe or a file is not changed.
//!
//! Escape sequences can set the clipboard, write files, or make a terminal type text. Invariant: a sequence reaches the terminal
//! only complete, and only if it is of a permitted kind. The grammar is that of ECMA-48.

use std::borrow::Cow;
use std::fs::File;
use std::io::{IsTerminal, Write as _};

use crate::os;

const ESCAPE: char = '\x1b';
/// Size at which a sequence is dropped. One with two true colours has about 40 bytes.
const MAX_SEQUENCE_BYTES: usize = 256;

/// Sequences that a session may send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permit {
    /// Colours, and changes of the current line, for logs and progress bars.
    Text,
    /// Also the cursor, the screen and its modes, for editors.
    Screen,
}

pub(crate) struct TerminalFilter {
    /// `None` passes all bytes.
    permit: Option<Permit>,
    /// Start of a character that the next bytes complete.
    partial: Vec<u8>,
    /// Incomplete escape sequence.
    sequence: String,
    /// The output is within a control string, such as a title.
    is_in_string: bool,
    terminal: Option<File>,
    needs_reset: bool,
}

/// Keeps a session from leaving text unreadable, the cursor invisible, or reports of the mouse enabled.
impl Drop for TerminalFilter {
    fn drop(&mut self) {
        if self.needs_reset
            && let Some(terminal) = &mut self.terminal
        {
            // Fails only if the terminal was closed.
            let _ = terminal
                .write_all(b"\x1b[m\x0f\x1b(B\x1b7\x1b[r\x1b8\x1b[?7;25h\x1b[?1000;1002;1003;1004;1006l");
        }
    }
}

impl TerminalFilter {
    pub(crate) fn new(output: &(impl IsTerminal + os::AsHandle), permit: Permit) -> Self {
        #[cfg(windows)]
        if output.is_terminal() {
            os::enable_escape_sequences();
        }
        Self {
            permit: output.is_terminal().then_some(permit),
            partial: Vec::new(),
            sequence: String::new(),
            is_in_string: false,
            terminal: os::duplicate(output).ok(),
            needs_reset: false,
        }
    }

    /// Returns the bytes to print for the next piece of the output.
    pub(crate) fn pass<'a>(&mut self, piece: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(permit) = self.permit else {
            return piece.into();
        };
        let bytes = [&std::mem::take(&mut self.partial), piece].concat();
        let mut passed = String::new();
        for chunk in bytes.utf8_chunks() {
            let invalid = (!self.partial.is_empty()).then_some(char::REPLACEMENT_CHARACTER);
            for character in invalid.into_iter().chain(chunk.valid().chars()) {
                self.push(character, permit, &mut passed);
            }
            self.partial = chunk.invalid().to_vec();
        }
        passed.into_bytes().into()
    }

    fn push(&mut self, character: char, permit: Permit, passed: &mut String) {
        let is_screen = permit == Permit::Screen;
        if character.is_control() {
            // Also ends a string, so that a stray one cannot hide the following lines.
            let was_in_string = std::mem::take(&mut self.is_in_string);
            self.sequence.clear();
            match character {
                ESCAPE => self.sequence.push(ESCAPE),
                '\x08'..='\r' => passed.push(character),
                '\x07' | '\x0e' | '\x0f' if is_screen && !was_in_string => passed.push(character),
                _ => {}
            }
        } else if self.sequence.is_empty() {
            passed.extend((!self.is_in_string).then_some(character));
        } else {
            let length = self.sequence.len();
            let is_csi = self.sequence.starts_with("\x1b[");
            let is_plain = self
                .sequence
                .bytes()
                .skip(2)
                .all(|byte| matches!(byte, b'0'..=b';'));
            self.sequence.push(character);
            let is_permitted = match character {
                _ if length == MAX_SEQUENCE_BYTES || !character.is_ascii() => false,
                // `k` begins a title in screen and tmux.
                ']' | 'P' | 'X' | '^' | '_' | 'k' | '!' | '"' if length == 1 => {
                    self.is_in_string = true;
                    false
                }
                '[' if length == 1 => return,
                ' '..='/' => return,
                '0'..='?' if is_csi => return,
                'm' | 'K' | 'G' if is_csi && is_plain => true,
                // Control of the printer and the window, which includes typing its title, and the end of a string.
                'i' | 't' | '\\' => false,
                _ => is_screen,
            };
            self.needs_reset |= is_permitted;
            if is_permitted {
                passed.push_str(&self.sequence);
            }
            self.sequence.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permitted_sequences_pass_in_pieces_of_any_size() {
        let long = format!("\x1b[{}m", "1".repeat(MAX_SEQUENCE_BYTES - 1));
        let colours = "\x1b[1;38:5:9mü李\x1b[m\t\r\x1b[K\n";
        let screen = "\x1b[?1049h\x1b[2;3H\x1b(B\x1b7\x1b[>4;2m\x1b[2 q\x07";
        for (input, as_text, as_screen) in [
            (colours.as_bytes(), colours, colours),
            (screen.as_bytes(), "", screen),
            (b"a\x1b]52;c;eA==\x07b\x1bP$q\x1b\\c\x1b[21t\x05", "abc", "abc"),
            (b"\x1b]0;open\nnext", "\nnext", "\nnext"),
            (b"\x1b\x00]52\x1b\x1b[5i]52", "]52]52", "]52]52"),
            (
                b"\xc2\x9d1\x9d2\xc2\x00\x9d3",
                "1\u{fffd}2\u{fffd}\u{fffd}3",
                "1\u{fffd}2\u{fffd}\u{fffd}3",
            ),
            (long.as_bytes(), "m", "m"),
        ] {
            for (permit, expected) in [
                (Some(Permit::Text), as_text.as_bytes()),
                (Some(Permit::Screen), as_screen.as_bytes()),
                (None, input),
            ] {
                for size in 1..=input.len() {
                    let mut filter = TerminalFilter::new(&tempfile::tempfile().unwrap(), Permit::Text);
                    filter.permit = permit;
                    let passed: Vec<_> = input.chunks(size).map(|piece| filter.pass(piece)).collect();
                    assert_eq!(passed.concat(), expected, "{}", input.escape_ascii());
                }
            }
        }
    }
}
