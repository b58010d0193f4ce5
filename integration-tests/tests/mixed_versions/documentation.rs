//! The examples of the release's README, manual and API documentation compile and pass unchanged.
//!
//! They run as doctests of today's crates, so they have the same dependencies, and nothing else is compiled again.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use integration_tests::program::{RELEASE, cargo, sources, unpack};

/// Each library's directory, and the files and directories in it that have its examples.
const LIBRARIES: [(&str, &[&str]); 8] = [
    ("", &["README.md", "docs", "src"]),
    ("lock-core", &["src"]),
    ("lock-etcd", &["src"]),
    ("lock-mysql", &["src"]),
    ("lock-postgres", &["src"]),
    ("lock-redis", &["src"]),
    ("lock-sqlite", &["src"]),
    ("lock-zookeeper", &["src"]),
];

#[test]
#[ignore = "slow"]
fn all_examples_of_the_release_pass() {
    assert!(run_examples(|_, _| true) > 0);
}

/// An example that is still in its file runs with today's doctests.
#[test]
#[ignore = "slow"]
fn edited_examples_of_the_release_pass() {
    run_examples(|file, example| !examples(&sources().join(file)).contains(example));
}

/// Runs the selected examples, and returns their number.
fn run_examples(is_selected: impl Fn(&Path, &String) -> bool) -> usize {
    let (release, roots) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    unpack(RELEASE, release.path());
    let mut count = 0;
    for (library, paths) in LIBRARIES {
        let mut root = String::new();
        let directory = release.path().join(library);
        for file in paths.iter().flat_map(|path| files(&directory.join(path))) {
            let path = file.strip_prefix(release.path()).unwrap();
            let name = path.to_str().unwrap().replace(['/', '-', '.'], "_");
            for example in examples(&file).iter().filter(|it| is_selected(path, it)) {
                count += 1;
                writeln!(root, "#[doc = {example:?}] mod {name}_{count} {{}}").unwrap();
            }
        }
        if !root.is_empty() {
            let directory = roots.path().join(library).join("src");
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("lib.rs"), root).unwrap();
        }
    }
    if count > 0 {
        assert_eq!(run_doctests(roots.path()), count);
    }
    count
}

/// Runs the doctests of the crate roots in `roots`, and returns how many passed.
fn run_doctests(roots: &Path) -> usize {
    let rustdoc = sources().join("integration-tests/tests/mixed_versions/rustdoc.sh");
    let mut cargo = cargo();
    cargo.args(["test", "--workspace", "--all-features", "--doc"]);
    cargo.env("RUSTDOC", rustdoc).env("EXAMPLES", roots);
    let output = cargo.current_dir(sources()).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    let passed = stdout.lines().filter_map(|line| {
        let (passed, _) = line.strip_prefix("test result: ok. ")?.split_once(' ')?;
        passed.parse::<usize>().ok()
    });
    passed.sum()
}

fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => Vec::from_iter(entries.flat_map(|entry| files(&entry.unwrap().path()))),
        Err(_) => vec![path.to_owned()],
    }
}

/// The code blocks that rustdoc tests in a page or a source file, with their fences.
fn examples(file: &Path) -> Vec<String> {
    let text = || fs::read_to_string(file).unwrap_or_default();
    let markdown = match file.extension().and_then(|it| it.to_str()) {
        Some("md") => text(),
        Some("rs") => doc_comments(&text()),
        _ => return Vec::new(),
    };
    let (mut blocks, mut open) = (Vec::new(), None::<String>);
    for line in markdown.lines() {
        let is_fence = line.trim_start().starts_with("```");
        match &mut open {
            Some(block) if is_fence => blocks.push(format!("{block}```\n")),
            Some(block) => writeln!(block, "{line}").unwrap(),
            None => {}
        }
        if is_fence {
            open = open.is_none().then(|| format!("{}\n", line.trim()));
        }
    }
    const TESTED: [&str; 5] = ["", "rust", "no_run", "should_panic", "compile_fail"];
    blocks.retain(|block| {
        let mut attributes = block.lines().next().unwrap()[3..].split(',');
        attributes.all(|it| TESTED.contains(&it.trim()))
    });
    blocks
}

fn doc_comments(source: &str) -> String {
    let lines = source.lines().map(str::trim_start).filter_map(|line| {
        let text = line.strip_prefix("///").or(line.strip_prefix("//!"))?;
        Some(text.strip_prefix(' ').unwrap_or(text))
    });
    Vec::from_iter(lines).join("\n")
}
