//! Tests of copies that also run on Windows.

use std::fs;
use std::path::Path;

use super::local_path;
use super::pack::{Order, pack};
use super::unpack::{Destination, unpack};

fn extract(archive: &[u8], folder: &Path) -> anyhow::Result<()> {
    unpack(
        archive,
        &Destination::created(&local_path(folder.to_str().unwrap()))?,
    )
}

fn empty_files(names: &[&str]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for name in names {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_mode(0o600);
        header.set_size(0);
        header.set_cksum();
        archive.append(&header, std::io::empty()).unwrap();
    }
    archive.into_inner().unwrap()
}

#[test]
fn copy_keeps_names_and_bytes_around_holes() {
    let top = tempfile::tempdir().unwrap();
    let source = top.path().join("a");
    let content = [b"\r\n\x1a\xff".to_vec(), vec![0; 100_000]].concat().repeat(2);
    fs::create_dir_all(source.join("b c")).unwrap();
    fs::write(source.join("b c/größe"), &content).unwrap();
    let mut archive = Vec::new();
    pack(
        &local_path(source.to_str().unwrap()),
        Order::FoldersTwice,
        &mut archive,
    )
    .unwrap();
    extract(&archive, &top.path().join("to")).unwrap();
    assert!(fs::read(top.path().join("to/a/b c/größe")).unwrap() == content);
}

#[test]
fn empty_archive_is_an_empty_folder_only_if_contents_were_asked_for() {
    let top = tempfile::tempdir().unwrap();
    fs::write(top.path().join("file"), "kept").unwrap();
    let copy = |source, name| {
        let path = local_path(top.path().join(name).to_str().unwrap());
        unpack(&*empty_files(&[]), &Destination::new(&path, source, false)?)
    };
    assert!(copy("named", "new").is_err());
    assert!(copy(".", "file").is_err());
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(top.path().join("file")).unwrap(), "kept");

    copy(".", "new").unwrap();
    assert_eq!(fs::read_dir(top.path().join("new")).unwrap().count(), 0);
}

#[test]
fn special_names_are_refused_only_on_windows() {
    for name in [
        r"..\x",
        "C:x",
        "a/C:/x",
        "//host/share/x",
        "x:stream",
        "nul",
        ".. /x",
    ] {
        let top = tempfile::tempdir().unwrap();
        let error = extract(&empty_files(&[name]), &top.path().join("to")).err();
        let is_refused = error.map(|error| error.to_string().starts_with("refused"));
        assert_eq!(is_refused, cfg!(windows).then_some(true), "{name}");
    }
}

#[test]
fn names_that_differ_in_case_lose_no_file() {
    let top = tempfile::tempdir().unwrap();
    extract(&empty_files(&["probe", "probe"]), top.path()).unwrap();
    let ignores_case = top.path().join("PROBE").exists();
    let result = extract(&empty_files(&["a/readme", "a/README"]), top.path());
    assert_eq!(result.is_err(), ignores_case);
}
