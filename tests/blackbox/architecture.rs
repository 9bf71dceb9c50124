//! Checks the direction of imports inside each crate. Cargo keeps the crates in order.
//!
//! A module may use its ancestors, and the core of `state` may call `reactions`. All other imports must be free of cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Path of a module in its crate, such as `sessions::lifecycle`. Empty for the root.
type Module = String;
type Imports = BTreeMap<Module, BTreeSet<Module>>;

#[test]
fn only_the_domain_has_import_cycles() {
    let mut found = Vec::new();
    for folder in std::fs::read_dir(root().join("crates")).unwrap() {
        found.extend(cycles(&imports(&folder.unwrap().path().join("src"))));
    }
    let domain =
        "core::agents::connections core::agents::copies core::leases core::leases::queue core::tokens";
    assert_eq!(found, [domain]);
}

/// A cycle of subjects can run through files that form none.
#[test]
fn only_agents_leases_and_tokens_use_each_other() {
    let subject = |module: &Module| module.split("::").take(2).collect::<Vec<_>>().join("::");
    let is_rule = |module: &&Module| {
        let is_record = ["::record", "::options", "::tags"]
            .iter()
            .any(|end| module.ends_with(end));
        (module.starts_with("core::") || module.starts_with("workloads::")) && !is_record
    };
    let mut subjects = Imports::new();
    for (module, used) in imports(&root().join("crates/state/src")) {
        let others = used.iter().filter(is_rule).map(subject);
        let others = others.filter(|other| *other != subject(&module));
        subjects.entry(subject(&module)).or_default().extend(others);
    }
    assert_eq!(
        Vec::from_iter(cycles(&subjects)),
        ["core::agents core::leases core::tokens"]
    );
}

#[test]
fn core_of_state_knows_no_workload() {
    let folder = root().join("crates/state/src");
    let imports = imports(&folder);
    let mut sources = BTreeMap::new();
    read_sources(&folder, "", &mut sources);
    sources.retain(|module, _| module.starts_with("core::"));
    assert!(sources.len() > 25);
    for (module, words) in sources {
        let used = imports[&module].iter().find(|used| used.starts_with("workloads"));
        assert_eq!(used, None, "{module}");
        // Queries are methods of the state, and need no import.
        for call in words.windows(3).filter(|call| call[0] == "." && call[2] == "(") {
            let is_query = ["session", "home", "template", "secret"]
                .iter()
                .any(|noun| call[1].starts_with(noun));
            assert!(!is_query, "{module} calls {}", call[1]);
        }
    }
}

/// Code of nodes or agents would break the builds for macOS and Windows.
#[test]
fn client_commands_link_no_node_or_agent() {
    let portable = ["cli", "client", "dial", "panics", "stream", "tls", "types"];
    for name in portable {
        let manifest = std::fs::read_to_string(root().join(format!("crates/{name}/Cargo.toml"))).unwrap();
        let tables = manifest.split("\n[").filter(|table| !table.starts_with("dev-"));
        let lines = tables.flat_map(str::lines);
        for used in lines.filter_map(|line| line.strip_prefix("regent-")?.split(['.', ' ']).next()) {
            assert!(portable.contains(&used), "{name} uses {used}");
        }
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn cycles(imports: &Imports) -> BTreeSet<String> {
    let reached: BTreeMap<_, _> = imports
        .keys()
        .map(|module| (module, reachable(imports, module)))
        .collect();
    let cycles = reached.iter().map(|(module, others)| {
        let cycle = others.iter().filter(|other| reached[*other].contains(module));
        cycle.map(|other| other.as_str()).collect::<Vec<_>>().join(" ")
    });
    cycles.filter(|cycle| !cycle.is_empty()).collect()
}

fn reachable<'a>(imports: &'a Imports, from: &Module) -> BTreeSet<&'a Module> {
    let (mut reached, mut next) = (BTreeSet::new(), Vec::from_iter(&imports[from]));
    while let Some(module) = next.pop() {
        if reached.insert(module) {
            next.extend(&imports[module]);
        }
    }
    reached
}

/// Returns the modules that each module of a crate uses, without its ancestors and `reactions`.
fn imports(folder: &Path) -> Imports {
    let mut sources = BTreeMap::new();
    read_sources(folder, "", &mut sources);
    let definitions = definitions(&sources);
    let used_by = |(module, words): (&Module, &Vec<String>)| {
        let used = paths(words)
            .into_iter()
            .flat_map(|path| resolve(&sources, &definitions, module, &path));
        let is_ancestor =
            |other: &Module| other.is_empty() || format!("{module}::").starts_with(&format!("{other}::"));
        (
            module.clone(),
            used.filter(|other| !is_ancestor(other) && other != "reactions")
                .collect(),
        )
    };
    sources.iter().map(used_by).collect()
}

/// Reads the production code of each module as words and punctuation.
fn read_sources(folder: &Path, parent: &str, sources: &mut BTreeMap<Module, Vec<String>>) {
    for file in std::fs::read_dir(folder).unwrap() {
        let file = file.unwrap().path();
        let module = match file.file_stem().unwrap().to_str().unwrap() {
            "tests" | "fuzzing" => continue,
            "lib" => String::new(),
            name => child(parent, name),
        };
        if file.is_dir() {
            read_sources(&file, &module, sources);
        } else if file.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&file).unwrap();
            let lines = text.lines().take_while(|line| *line != "mod tests {");
            let mut words = Vec::new();
            for line in lines.filter(|line| !line.trim_start().starts_with("//") && !line.contains("pub(in "))
            {
                let is_word = |c: char| c.is_alphanumeric() || "_:".contains(c);
                let characters: Vec<char> = line.chars().collect();
                let parts = characters.chunk_by(|a, b| is_word(*a) && is_word(*b));
                words.extend(parts.map(String::from_iter).filter(|word| word != " "));
            }
            sources.insert(module, words);
        }
    }
}

/// Returns all paths in the code. Expands lists such as `a::{b, c}`.
fn paths(words: &[String]) -> Vec<String> {
    let (mut paths, mut prefixes) = (Vec::new(), Vec::<String>::new());
    for word in words {
        let path = format!("{}{word}", prefixes.last().map_or("", String::as_str));
        match word.as_str() {
            "}" => drop(prefixes.pop()),
            ";" => prefixes.clear(),
            _ if word.ends_with("::") => prefixes.push(path),
            _ => paths.extend(path.contains("::").then_some(path)),
        }
    }
    paths
}

/// Returns the modules that define each name.
fn definitions(sources: &BTreeMap<Module, Vec<String>>) -> BTreeMap<&str, BTreeSet<&Module>> {
    let mut definitions = BTreeMap::<_, BTreeSet<_>>::new();
    for (module, words) in sources {
        for pair in words.windows(2) {
            if ["struct", "enum", "trait", "type", "const", "fn"].contains(&&*pair[0]) {
                definitions.entry(&*pair[1]).or_default().insert(module);
            }
        }
    }
    definitions
}

/// Returns the module that a path names, and the one that defines its item if that is re-exported. Returns none for another crate.
fn resolve(
    sources: &BTreeMap<Module, Vec<String>>,
    definitions: &BTreeMap<&str, BTreeSet<&Module>>,
    from: &Module,
    path: &str,
) -> Vec<Module> {
    let mut module = from.clone();
    for (position, name) in path.split("::").enumerate() {
        module = match name {
            "crate" => String::new(),
            "super" => module.rsplit_once("::").unwrap_or_default().0.to_owned(),
            "self" => module,
            _ if sources.contains_key(&child(&module, name)) => child(&module, name),
            _ if position == 0 => return Vec::new(),
            // An item, or an inline module of re-exports.
            _ => {
                let mut defining = definitions.get(name).into_iter().flatten().copied();
                match (
                    name.starts_with(char::is_uppercase),
                    defining.next(),
                    defining.next(),
                ) {
                    (true, Some(only), None) => return vec![module, only.clone()],
                    _ if module.is_empty() => module,
                    _ => return vec![module],
                }
            }
        };
    }
    vec![module]
}

fn child(parent: &str, name: &str) -> Module {
    format!("{parent}::{name}").trim_start_matches(':').to_owned()
}
