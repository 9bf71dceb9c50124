//! `regent cluster backup` after a failed download from a scripted node.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Stdio};

use regent_harness::{regent_command, send};
use rustix::process::Signal;
use tempfile::TempDir;

/// More than a pipe holds, so the download must continue after the verification has failed.
const SENT_BYTES: usize = 1 << 20;

struct Download {
    folder: TempDir,
    command: Child,
}

impl Download {
    /// Starts the command, and sends it bytes that are no backup, as the beginning of a response of this length.
    fn start(length: usize) -> (Self, TcpStream) {
        let folder = tempfile::tempdir().unwrap();
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let command = regent_command()
            .args(["cluster", "backup"])
            .arg(folder.path().join("a.backup"))
            .env("REGENT_URL", node.local_addr().unwrap().to_string())
            .env("REGENT_TOKEN", "token")
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut connection, _) = node.accept().unwrap();
        let mut lines = BufReader::new(&connection).lines();
        lines.find(|line| line.as_ref().unwrap().is_empty());
        write!(connection, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n").unwrap();
        connection.write_all(&vec![b'x'; SENT_BYTES]).unwrap();
        (Self { folder, command }, connection)
    }

    #[track_caller]
    fn assert_fails(self, code: i32, message: &str) {
        let output = self.command.wait_with_output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.starts_with(&format!("regent: {message}")), "{error}");
        assert_eq!(output.status.code(), Some(code));
        assert_eq!(self.folder.path().read_dir().unwrap().count(), 0);
    }
}

#[test]
fn damaged_download_leaves_no_file() {
    let (download, _connection) = Download::start(SENT_BYTES);
    download.assert_fails(1, "no file was created; repeat this command");
}

#[test]
fn broken_connection_leaves_no_file() {
    let (download, connection) = Download::start(2 * SENT_BYTES);
    drop(connection);
    download.assert_fails(1, "the download was interrupted");
}

/// Regression: a hidden file with the beginning of the backup stayed in the folder.
#[test]
fn signal_leaves_no_file() {
    let (download, _connection) = Download::start(2 * SENT_BYTES);
    send(download.command.id(), Signal::TERM);
    download.assert_fails(130, "interrupted; no file was created");
}
