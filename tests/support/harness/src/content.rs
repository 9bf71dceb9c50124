//! Content of large transfers: the same bytes everywhere, so that both ends can check them without keeping them.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// Size of the content before it repeats. A prime number, so that lost and repeated chunks change the content.
const CONTENT_BYTES: usize = 1_000_003;

/// Content of downloads, which repeats.
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut state: u32 = 1;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next).take(CONTENT_BYTES).collect()
});

/// Returns an eighth of `full`, because a debug build needs a minute for a GiB. Returns all of it if
/// `REGENT_FULL_TRANSFERS` is set, as in `tests/suites/run.sh`.
pub fn transfer_size(full: usize) -> usize {
    match std::env::var_os("REGENT_FULL_TRANSFERS") {
        Some(_) => full,
        None => full / 8,
    }
}

/// Returns the content from an offset to the end of its repetition, but at most `limit` bytes.
pub fn content(offset: usize, limit: usize) -> &'static [u8] {
    let start = offset % CONTENT_BYTES;
    &CONTENT[start..CONTENT_BYTES.min(start.saturating_add(limit))]
}

/// Panics unless `received` is the content at this offset.
#[track_caller]
pub fn check_content(mut offset: usize, mut received: &[u8]) {
    while !received.is_empty() {
        let expected = content(offset, received.len());
        let (part, rest) = received.split_at(expected.len());
        assert!(part == expected, "wrong content after {offset} bytes");
        (offset, received) = (offset + part.len(), rest);
    }
}

/// Runs a command that copies its input to its output, such as `cat`, and checks that all bytes of a
/// [large transfer](transfer_size) return.
pub fn pass_through(mut command: Command, full_size: usize) {
    let size = transfer_size(full_size);
    let mut client = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut stdin, mut stdout) = (client.stdin.take().unwrap(), client.stdout.take().unwrap());
    let writer = std::thread::spawn(move || {
        let mut sent = 0;
        while sent < size {
            let part = content(sent, size - sent);
            stdin.write_all(part).unwrap();
            sent += part.len();
        }
    });
    let (mut received, mut buffer) = (0, vec![0; CONTENT_BYTES]);
    loop {
        match stdout.read(&mut buffer).unwrap() {
            0 => break,
            size => {
                check_content(received, &buffer[..size]);
                received += size;
            }
        }
    }
    writer.join().unwrap();
    assert_eq!((received, client.wait().unwrap().code()), (size, Some(0)));
}
