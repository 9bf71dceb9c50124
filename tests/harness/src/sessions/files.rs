//! Scenario for `regent session cp`.

use regent_types::session::SessionState;

use super::{IDLE, Scenarios};

impl Scenarios {
    /// Copies files and folders in both directions, and checks the errors.
    pub async fn files_are_copied(&self) {
        self.start("files", IDLE, SessionState::Running).await;
        let (dev, folder) = (&self.dev, self.folder);
        let (from, to) = (dev.path().join("site"), dev.path().join("copies"));
        std::fs::create_dir_all(from.join("img")).unwrap();
        std::fs::create_dir(&to).unwrap();
        std::fs::write(from.join("index"), "page").unwrap();
        std::fs::write(from.join("img/logo"), [0, 1, 2]).unwrap();
        let copy = |node: usize, source: &str, destination: &str| {
            let in_folder = |path: &str| path.replace("files:", &format!("files:{folder}/"));
            let (code, _, error) = self.run(node % 3, &["cp", &in_folder(source), &in_folder(destination)]);
            (code == 0, error)
        };
        let (from, to) = (from.to_str().unwrap(), to.to_str().unwrap());
        let prepare = "ln -s site/img link && mkdir locked && touch locked/file && chmod 0 locked/file && ! cat locked/file";
        // Sessions that run as root can read every file.
        if self
            .exec(1, "files", &["sh", "-c", &format!("cd {folder} && {prepare}")])
            .0
            == 0
        {
            assert!(!copy(1, "files:locked", to).0, "an incomplete copy succeeded");
        }
        let copies = [
            (from, "files:"),
            (from, "files:new"),
            ("files:site", to),
            ("files:new/img/logo", &format!("{to}/logo")),
            (&format!("{from}/index"), "files:link"),
            ("files:site/img/.", &format!("{to}/img")),
        ];
        for (node, (source, destination)) in copies.into_iter().enumerate() {
            let (copied, error) = copy(node, source, destination);
            assert!(copied, "{source} to {destination}: {error}");
        }
        let read = |path: &str| std::fs::read(format!("{to}/{path}")).unwrap();
        assert_eq!(
            (read("site/index"), read("site/img/logo")),
            (b"page".to_vec(), vec![0, 1, 2])
        );
        assert_eq!(
            (read("logo"), read("img/index")),
            (vec![0, 1, 2], b"page".to_vec())
        );
        for (source, destination, reason) in [
            ("files:no/such/file", to, "file_not_found"),
            (from, "none:", "session_not_found"),
            (from, to, "one of both"),
        ] {
            let (copied, error) = copy(1, source, destination);
            assert!(
                !copied && error.contains(reason),
                "{source} to {destination}: {error}"
            );
        }
    }
}
