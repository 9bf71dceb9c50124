//! Brings the agent's own executable and its shared libraries to the engine, without a registry.
//!
//! - Templates that have the command `regent` and no image, such as the demo, use an image of these files.
//! - Every container mounts a volume with these files read-only, to run the [`relay`](crate::relay). The volume belongs to a
//!   container of its own, the holder, which runs [`Tool::Hold`]. The engine fills the volume before it lists the holder, so no
//!   replica can use a partial volume. It removes the volume together with the last container that mounts it.

use std::collections::HashMap;
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ContainerSummary, HostConfig};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, ListContainersOptionsBuilder,
    ListImagesOptionsBuilder, RemoveImageOptionsBuilder,
};
use futures::StreamExt as _;
use regent_runtime::run_blocking;
use regent_types::image::ImageReference;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use tokio_util::io::ReaderStream;

use crate::backend::RegentImage;
use crate::backend::{Backend, CALL_TIMEOUT, POLL_INTERVAL};
use crate::error::{is_conflict, is_missing, message};
use crate::images::exists;
use crate::names::{REGENT_PATH, RELAY_FOLDER, Scope};
use crate::tools::Tool;

const REPOSITORY: &str = "regent-own";
/// Start of an ELF file that contains its build id, which is a hash of the whole file.
const HEADER_BYTES: u64 = 4096;

impl Backend {
    /// Creates image and holder unless the engine has them.
    pub(crate) async fn ensure_regent_image(&self, scope: &Scope) -> Result<RegentImage, Error> {
        // Held until both exist, so that concurrent starts create them once.
        let mut cached = self.regent_image.lock().await;
        let image = if let Some(image) = &*cached {
            image
        } else {
            let program = self.options.regent_executable.clone();
            let name = self.ensure_own_image().await?;
            let files = run_blocking(move || files_of(&program)).await?;
            cached.insert(describe(scope, name, &files))
        };
        self.ensure_holder(scope, image).await?;
        Ok(image.clone())
    }

    /// Creates the holder unless the engine has it. A new holder replaces the unused holders and images of earlier executables.
    async fn ensure_holder(&self, scope: &Scope, image: &RegentImage) -> Result<(), Error> {
        // Copying the files takes as long as a pull on a slow disk.
        let timeout = self.options.pull_timeout + CALL_TIMEOUT;
        let docker = self.docker.clone().with_timeout(timeout);
        let deadline = Instant::now() + timeout;
        loop {
            match self.docker.inspect_container(&image.holder, None).await {
                Ok(_) => return Ok(()),
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(error),
            }

            // The image may have been removed together with the holder.
            self.ensure_own_image().await?;
            let holder = holder_config(scope, image);
            let options = CreateContainerOptionsBuilder::new().name(&image.holder).build();
            match self.create(&docker, Some(options), holder).await {
                Ok(created) => {
                    if let Err(error) = self.remove_holders(scope, Some(&created.id)).await {
                        tracing::warn!(
                            error = message(&error),
                            "failed to remove an older relay; keeping it"
                        );
                    }
                    remove_older_images(&self.docker, image.name.as_str()).await;
                    return Ok(());
                }
                // Another replica is creating the holder.
                Err(error) if is_conflict(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Creates the image unless the engine has it. Works before the agent has joined a cluster.
    pub(crate) async fn ensure_own_image(&self) -> Result<ImageReference, Error> {
        let mut cached = self.own_image.lock().await;
        let program = self.options.regent_executable.clone();
        let name = if let Some(name) = &*cached {
            name
        } else {
            let program = program.clone();
            let tag = run_blocking(move || tag_of(&files_of(&program)?)).await?;
            cached.insert(
                format!("{REPOSITORY}:{tag}")
                    .parse()
                    .expect("a hash is a valid tag"),
            )
        };
        if !exists(&self.docker, name).await? {
            let timeout = self.options.pull_timeout + CALL_TIMEOUT;
            let docker = self.docker.clone().with_timeout(timeout);
            // With the containerd image store, the import fails if another replica or agent imports the same image meanwhile.
            if let Err(error) = import(&docker, name, program).await
                && !exists(&self.docker, name).await?
            {
                return Err(error);
            }
        }
        Ok(name.clone())
    }

    /// Returns whether the engine confirms that the current holder exists.
    pub(crate) async fn has_holder(&self) -> bool {
        let Some(image) = self.regent_image.lock().await.clone() else {
            return false;
        };
        self.docker.inspect_container(&image.holder, None).await.is_ok()
    }

    /// Starts the holder of a container's files, unless the holder is removed or paused.
    pub(crate) async fn start_holder(&self, host: &HostConfig) -> Result<(), Error> {
        for source in host.volumes_from.iter().flatten() {
            match self.start_container(source.trim_end_matches(":ro")).await {
                Err(error) if !is_missing(&error) && !is_conflict(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes the agent's holders: all of them if `keep` is `None`. Otherwise keeps the holder with that id, and every holder
    /// whose volume is in use.
    pub(crate) async fn remove_holders(&self, scope: &Scope, keep: Option<&str>) -> Result<(), Error> {
        let (label, value) = scope.relay_label();
        let filters = HashMap::from([
            ("label", vec![format!("{label}={value}")]),
            // The image of a session can have any label, but the name of a session has no dot.
            ("name", vec![r"regent-relay\.".to_owned()]),
        ]);
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filters);
        let holders = self.docker.list_containers(Some(options.build())).await?;
        for holder in holders.into_iter().filter(|holder| holder.id.as_deref() != keep) {
            if keep.is_some() && self.is_holder_in_use(&holder).await? {
                continue;
            }
            self.remove_by_force(&holder.id.unwrap_or_default()).await?;
        }
        Ok(())
    }

    /// Returns whether any container besides the holder mounts the holder's volume.
    async fn is_holder_in_use(&self, holder: &ContainerSummary) -> Result<bool, Error> {
        let volumes: Vec<String> = holder
            .mounts
            .iter()
            .flatten()
            .filter_map(|mount| mount.name.clone())
            .collect();
        let filters = HashMap::from([("volume", volumes)]);
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filters);
        let containers = self.docker.list_containers(Some(options.build())).await?;
        Ok(containers.len() > 1)
    }
}

fn holder_config(scope: &Scope, image: &RegentImage) -> ContainerCreateBody {
    ContainerCreateBody {
        image: Some(image.name.to_string()),
        cmd: Some(Tool::Hold.command()),
        open_stdin: Some(true),
        stop_signal: Some("SIGKILL".to_owned()),
        volumes: Some(vec![RELAY_FOLDER.to_owned()]),
        labels: Some([scope.relay_label()].into()),
        host_config: Some(HostConfig {
            network_mode: Some("none".to_owned()),
            runtime: Some("runc".to_owned()),
            cap_drop: Some(vec!["ALL".to_owned()]),
            readonly_rootfs: Some(true),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

fn describe(scope: &Scope, name: ImageReference, files: &[ImageFile]) -> RegentImage {
    // Run a dynamically linked executable through its own linker: the image of a session may have a different linker, or none.
    let mut command = Vec::new();
    let mut paths = files.iter().map(|file| in_relay_folder(&file.in_image));
    if let Some(linker) = paths.find(|path| path.starts_with(&format!("{RELAY_FOLDER}/ld-"))) {
        command.extend([linker, "--library-path".to_owned(), RELAY_FOLDER.to_owned()]);
    }
    command.push(in_relay_folder(Path::new(REGENT_PATH)));

    let tag = &name.as_str()[REPOSITORY.len() + 1..];
    let holder = scope.relay_holder(tag);
    RegentImage {
        name,
        holder,
        command,
    }
}

fn in_relay_folder(file: &Path) -> String {
    format!(
        "{RELAY_FOLDER}/{}",
        file.file_name().unwrap_or_default().display()
    )
}

async fn import(docker: &Docker, image: &ImageReference, program: PathBuf) -> Result<(), Error> {
    let archive = run_blocking(move || archive(&files_of(&program)?)).await?;
    let options = CreateImageOptionsBuilder::new()
        .from_src("-")
        .repo(image.as_str())
        .changes(vec![
            "ENV PATH=/usr/local/bin".to_owned(),
            "ENV HOST=0.0.0.0".to_owned(),
            "USER 65534:65534".to_owned(),
        ])
        .build();
    let body = bollard::body_try_stream(ReaderStream::with_capacity(
        tokio::fs::File::from_std(archive),
        1 << 20,
    ));
    let mut lines = docker.create_image(Some(options), Some(body), None);
    while let Some(line) = lines.next().await {
        line?;
    }
    Ok(())
}

/// Removes images of earlier executables unless a container uses them.
async fn remove_older_images(docker: &Docker, image: &str) {
    let filters = HashMap::from([("reference".to_owned(), vec![REPOSITORY.to_owned()])]);
    let options = ListImagesOptionsBuilder::new().filters(&filters).build();
    let listed = docker.list_images(Some(options)).await.unwrap_or_default();
    let older = listed
        .into_iter()
        .flat_map(|listed| listed.repo_tags)
        .filter(|tag| tag != image);
    for tag in older {
        let options = RemoveImageOptionsBuilder::new().force(false).build();
        if let Err(error) = docker.remove_image(&tag, Some(options), None).await {
            tracing::debug!(
                tag,
                error = message(&error),
                "failed to remove an older image; keeping it"
            );
        }
    }
}

/// Paths of a file that is copied into the image.
struct ImageFile {
    on_host: PathBuf,
    in_image: PathBuf,
}

/// Returns the executable and the shared libraries that this process has loaded.
fn files_of(program: &Path) -> std::io::Result<Vec<ImageFile>> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let mut files: Vec<_> = libraries(&maps)
        .map(|path| ImageFile {
            on_host: path.clone(),
            in_image: path,
        })
        .collect();
    files.push(ImageFile {
        on_host: program.to_owned(),
        in_image: PathBuf::from(REGENT_PATH),
    });
    Ok(files)
}

/// Returns a hash of the files' versions as the image tag. Reads only their start, because the first session waits for the tag.
fn tag_of(files: &[ImageFile]) -> std::io::Result<String> {
    let mut hash = Sha256::new();
    for ImageFile { on_host, in_image } in files {
        let file = std::fs::File::open(on_host)?;
        let metadata = file.metadata()?;
        let mut start = Vec::new();
        file.take(HEADER_BYTES).read_to_end(&mut start)?;
        hash.update(format!(
            "{} {} {}",
            in_image.display(),
            metadata.len(),
            metadata.mtime()
        ));
        hash.update(start);
    }
    Ok(hex::encode(&hash.finalize()[..8]))
}

/// Writes the root file system of the image to a temporary tar file, which is deleted when its handle is closed.
fn archive(files: &[ImageFile]) -> std::io::Result<std::fs::File> {
    let mut tar = tar::Builder::new(tempfile::tempfile()?);
    let relative = |path: &Path| path.strip_prefix("/").unwrap_or(path).to_owned();
    let mut folder = header(tar::EntryType::Directory, 0o755);
    tar.append_data(&mut folder, relative(Path::new(RELAY_FOLDER)), std::io::empty())?;
    for ImageFile { on_host, in_image } in files {
        let mut file = std::fs::File::open(on_host)?;
        let mut link = header(tar::EntryType::Link, 0o755);
        let mut header = header(tar::EntryType::Regular, 0o755);
        header.set_size(file.metadata()?.len());
        tar.append_data(&mut header, relative(in_image), &mut file)?;
        // The engine fills the holder's volume from the relay folder, so each file has a hard link there.
        tar.append_link(
            &mut link,
            relative(Path::new(&in_relay_folder(in_image))),
            relative(in_image),
        )?;
    }

    // The executable refers to its dynamic linker by a fixed path, usually below /lib64. On the host, that path can be
    // a link to the copied file.
    for (link, target) in linker_links(files) {
        let mut header = header(tar::EntryType::Symlink, 0o777);
        tar.append_link(&mut header, relative(&link), &target)?;
    }

    for folder in ["tmp", "config"] {
        tar.append_data(
            &mut header(tar::EntryType::Directory, 0o1777),
            folder,
            std::io::empty(),
        )?;
    }
    let mut file = tar.into_inner()?;
    file.rewind()?;
    Ok(file)
}

/// Owner of the files. While the holder is stopped, a session with this user id can take a lease on them.
const OWNER: u64 = 65_432;

fn header(kind: tar::EntryType, mode: u32) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(0);
    header.set_mtime(0);
    header.set_uid(OWNER);
    header
}

/// Returns the shared libraries in a memory map. A statically linked program has none.
fn libraries(maps: &str) -> impl Iterator<Item = PathBuf> {
    let paths: std::collections::BTreeSet<PathBuf> = maps
        .lines()
        .filter_map(|line| line.find('/').map(|at| &line[at..]))
        .filter(|path| path.rsplit('/').next().is_some_and(|name| name.contains(".so")))
        .map(PathBuf::from)
        .collect();
    paths.into_iter()
}

/// Returns links from the dynamic linker's standard paths to the path from which it was loaded.
fn linker_links(files: &[ImageFile]) -> Vec<(PathBuf, PathBuf)> {
    let standard = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];
    standard
        .into_iter()
        .map(PathBuf::from)
        .filter(|link| !files.iter().any(|file| file.in_image == *link))
        .filter_map(|link| link.canonicalize().ok().map(|target| (link, target)))
        .filter(|(_, target)| {
            files
                .iter()
                .any(|file| file.on_host.canonicalize().ok().as_ref() == Some(target))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_read_from_the_memory_map() {
        let maps = "5500-5600 r-xp 00 fe:00 1 /usr/bin/regent\n7f00-7f01 r-xp 00 fe:00 2 /usr/lib/libc.so.6\n\
                    7f01-7f02 r--p 00 fe:00 2 /usr/lib/libc.so.6\n7ff0-7ff1 rw-p 00 00:00 0 [stack]\n";
        assert_eq!(
            libraries(maps).collect::<Vec<_>>(),
            [PathBuf::from("/usr/lib/libc.so.6")]
        );
    }
}
