//! Builds the web console with npm, compresses its files, and lists them for `embed.rs`.
//!
//! Invariant: writes only to `OUT_DIR`, which cargo locks, so that several builds can run at the same time.
//!
//! `REGENT_CONSOLE` controls what happens without npm or its packages. By default, the build continues with a page that
//! says how to get the console. `required` makes it fail, and `skip` never uses npm.

#![allow(clippy::print_stdout, reason = "cargo reads instructions from stdout")]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use flate2::Compression;
use flate2::write::GzEncoder;

/// Files and folders that npm and Vite need.
const SOURCES: [&str; 8] = [
    ".npmrc",
    "index.html",
    "package-lock.json",
    "package.json",
    "public",
    "src",
    "tsconfig.json",
    "vite.config.ts",
];
/// Lines of an error message of npm or Vite. The rest is a stack trace.
const MAX_ERROR_LINES: usize = 10;
/// Page that replaces the console if it cannot be built.
const FALLBACK: &str = "fallback.html";

fn main() {
    println!("cargo::rerun-if-env-changed=REGENT_CONSOLE");
    println!("cargo::rerun-if-changed={FALLBACK}");
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let mode = env::var("REGENT_CONSOLE").unwrap_or_default();
    let built = if mode == "skip" {
        Err("REGENT_CONSOLE is `skip`".to_owned())
    } else {
        build(&out.join("console"))
    };
    let files = match built {
        Ok(folder) => files_in(&folder, "").expect("the built files can be read"),
        Err(error) if mode == "required" => {
            println!("cargo::error=the web console cannot be built: {error}");
            return;
        }
        Err(error) => {
            if mode != "skip" {
                println!(
                    "cargo::warning=regent is built without its web console: {error}. To try again, install Node.js 26 or \
                     newer with npm, and build with REGENT_CONSOLE=required"
                );
            }
            vec![("index.html".to_owned(), PathBuf::from(FALLBACK))]
        }
    };
    embed(&files, &out).expect("the compressed files can be written");
}

/// Builds the console in this folder. Returns the folder with the result, or the reason why it failed.
fn build(work: &Path) -> Result<PathBuf, String> {
    let failed = |error: io::Error| format!("cannot copy the sources: {error}");
    fs::create_dir_all(work).map_err(failed)?;
    for source in SOURCES {
        copy(Path::new(source), &work.join(source)).map_err(failed)?;
    }
    let lock = fs::read(work.join("package-lock.json")).map_err(failed)?;
    let installed = work.join("installed-lock.json");
    if fs::read(&installed).ok().as_ref() != Some(&lock) {
        // Scripts of packages are not needed, and the retries of npm would delay a build without network by minutes.
        let install = [
            "ci",
            "--omit=dev",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            "--prefer-offline",
        ];
        let patience = [
            "--fetch-retries=1",
            "--fetch-retry-mintimeout=1000",
            "--fetch-timeout=60000",
        ];
        run(work, "npm", &[&install[..], &patience[..]].concat())?;
        fs::write(&installed, lock).map_err(failed)?;
    }
    run(work, "npm", &["run", "--silent", "build"])?;
    Ok(work.join("dist"))
}

/// Runs a program. Returns the beginning of its output if it fails.
fn run(folder: &Path, program: &str, arguments: &[&str]) -> Result<(), String> {
    let mut command = Command::new(program);
    let output = command
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let first = lines[..lines.len().min(MAX_ERROR_LINES)].join(" | ");
    Err(format!("`{program} {}` failed: {first}", arguments[0]))
}

/// Replaces a file or folder by a copy.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Returns all files below a folder with their paths relative to it, in alphabetical order.
fn files_in(folder: &Path, prefix: &str) -> io::Result<Vec<(String, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            files.extend(files_in(&entry.path(), &format!("{name}/"))?);
        } else {
            files.push((name, entry.path()));
        }
    }
    files.sort();
    Ok(files)
}

/// Compresses the files and writes the list that `embed.rs` includes.
fn embed(files: &[(String, PathBuf)], out: &Path) -> io::Result<()> {
    let compressed = out.join("compressed");
    fs::create_dir_all(&compressed)?;
    let mut list = Vec::new();
    for (number, (name, path)) in files.iter().enumerate() {
        let target = compressed.join(format!("{number}.gz"));
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&fs::read(path)?)?;
        fs::write(&target, encoder.finish()?)?;
        list.push(format!(
            "({name:?}, include_bytes!({:?}))",
            target.display().to_string()
        ));
    }
    fs::write(out.join("files.rs"), format!("&[{}]", list.join(", ")))
}
