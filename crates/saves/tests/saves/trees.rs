//! Makes and compares trees of files, without any code of the helper.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use xxhash_rust::xxh3::xxh3_64;

/// Script for the odd entries that restic can restore too.
pub(crate) const ODD: &str = r#"
    mkdir -p empty a/b/c a.b 'a b' read-only/inner sticky
    for name in 'new\nline' 'back\\slash' '\377\376' 'quote"' '\001' 'ü' ' ' '...' '%0255d'; do
        echo "$name" > "a/$(printf "$name")" || true # ZFS and eCryptfs refuse some names.
    done
    : > none; echo x > -rf; echo x > read-only/inner/file; echo x > setuid
    for size in 262143 262144 262145 600000; do head -c $size /dev/urandom > size-$size; done
    truncate -s 3M hole; echo middle >> hole; truncate -s 5M hole
    ln -s missing dangling; ln -s / outside; ln -s loop loop; ln -s a/b folder-link
    echo shared > first; ln first a/b/second; ln first read-only/third; ln none none-too
    mkfifo pipe
    touch -d '1969-07-20 20:17:40.25Z' old; touch -d '2037-01-01 00:00:00.123456789Z' future; touch -h -d @5 dangling
    chmod 4755 setuid; chmod 3777 sticky; chmod 400 read-only/inner/file; chmod 500 read-only/inner read-only
"#;

/// Changes of the paths `$x` and `$y`. Many fail, because a path is missing or has another type.
const CHANGES: &[&str] = &[
    "mkdir -p $x",
    "echo $n > $x",
    "echo same > $x; touch -d @7 $x",
    "seq $n 60000 >> $x",
    "truncate -s $((n % 5 * 131072)) $x",
    "echo $n | dd of=$x bs=1k seek=$n conv=notrunc",
    "touch -r $x ../time && echo $n | dd of=$x conv=notrunc && touch -r ../time $x",
    "dd if=/dev/zero of=$x bs=300k count=1 conv=notrunc",
    "ln -f $x $y",
    "ln -f $y $x",
    "cp -a $x ../copy && mv -fT ../copy $x; chmod -R u+w ../copy; rm -rf ../copy",
    "ln -sfn $y $x",
    "mv -fT $x $y",
    "rm -rf $x",
    "chmod $((n % 2 * 200 + 550)) $x",
];

/// Returns a script with random changes to a few paths.
pub(crate) fn random_changes(random: &mut StdRng) -> String {
    const PATHS: [&str; 9] = ["a", "b", "c", "e", "d", "d/a", "d/b", "d/d", "d/d/a"];
    let change = |_| {
        let [x, y] = [(); 2].map(|()| PATHS[random.random_range(0..PATHS.len())]);
        let (n, change) = (
            random.random_range(100..700),
            CHANGES[random.random_range(0..CHANGES.len())],
        );
        format!("x={x} y={y} n={n}; {{ {change}; }} || true")
    };
    (0..15).map(change).join("\n")
}

/// Returns a line for each entry with everything that a save keeps, except for its owner.
pub(crate) fn list(root: &Path) -> BTreeSet<String> {
    let (mut lines, mut first_names, mut folders) = (BTreeSet::new(), BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for name in fs::read_dir(root.join(&folder))
            .unwrap()
            .map(|item| folder.join(item.unwrap().file_name()))
            .sorted()
        {
            let path = root.join(&name);
            let stat = fs::symlink_metadata(&path).unwrap();
            let content = stat
                .is_file()
                .then(|| (stat.len(), xxh3_64(&fs::read(&path).unwrap())));
            let attribute = xattr::get(&path, "user.note").ok().flatten();
            let first = first_names.entry(stat.ino()).or_insert(name.clone());
            let facts = (
                &name,
                first,
                stat.mtime(),
                stat.mtime_nsec(),
                content,
                fs::read_link(&path).ok(),
                attribute,
            );
            lines.insert(format!("{facts:?} {:o}", stat.mode()));
            folders.extend(stat.is_dir().then_some(name));
        }
    }
    lines
}
