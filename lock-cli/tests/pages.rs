//! Checks the commands, scripts and links in the documentation.

#![allow(clippy::unwrap_used)]

mod support;

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use support::{Fixture, output};

/// The names and bodies of stubs for the programs that the scripts call.
const STUBS: [(&str, &str); 7] = [
    ("train.sh", "test -n \"$CUDA_VISIBLE_DEVICES\""),
    ("convert.sh", ""),
    ("deploy.sh", ""),
    ("report.sh", ""),
    ("reindex.sh", ""),
    ("curl", "test -n \"$DISTLOCK_TOKEN\""),
    ("jq", "sed 's/.*\"token\":\\([0-9]*\\).*/\\1/'"),
];

#[cfg(all(feature = "serve", feature = "watch"))]
#[test]
fn documented_commands_parse() {
    let pages = [
        include_str!("../../README.md"),
        include_str!("../../docs/cli.md"),
        include_str!("../../docs/leader-election.md"),
        include_str!("../../docs/operating.md"),
        include_str!("../../docs/switching-stores.md"),
    ];
    let lines = pages.iter().flat_map(|page| page.lines());
    let mut shown = 0;
    for line in lines.filter_map(|line| line.strip_prefix("$ ")) {
        let words = line.split_whitespace();
        let mut words = words.skip_while(|word| word.starts_with("DISTLOCK_"));
        if words.next() != Some("distlock") {
            continue;
        }
        shown += 1;
        let options = words.take_while(|word| !["#", "&", "--"].contains(word));
        // With `--help`, the command is parsed but not run.
        let options = options.chain(["--help"]).collect::<Vec<_>>().join(" ");
        let ended = output(&mut Fixture::new().distlock(&options));
        assert!(ended.status.success(), "{line}: {ended:?}");
    }
    assert!(shown > 5, "{shown}");
}

#[test]
fn documented_scripts_run() {
    let pages = [
        include_str!("../../docs/cli.md"),
        include_str!("../../docs/recipes.md"),
    ];
    let scripts = pages.iter().flat_map(|page| page.split("```sh\n").skip(1));
    let scripts: Vec<_> = scripts
        .map(|rest| rest.split("```").next().unwrap())
        .collect();
    assert_eq!(scripts.len(), 3);
    for script in scripts {
        let fixture = Fixture::new();
        for (name, body) in STUBS {
            fs::write(fixture.path(name), format!("#!/bin/sh\n{body}\n")).unwrap();
            fs::set_permissions(fixture.path(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let program = env!("CARGO_BIN_EXE_distlock");
        std::os::unix::fs::symlink(program, fixture.path("distlock")).unwrap();
        let path = format!(
            "{}:{}",
            fixture.path("").display(),
            env::var("PATH").unwrap()
        );
        let mut shell = Command::new("sh");
        shell.args(["-euc", script]).current_dir(fixture.path(""));
        shell.env("DISTLOCK_URL", fixture.url()).env("PATH", path);
        let ended = output(shell.env("HOSTNAME", "here"));
        assert!(ended.status.success(), "{script}\n{ended:?}");
    }
}

/// Links in `docs/` must also stay inside that directory, because the book contains nothing else.
#[test]
fn markdown_links_resolve() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let root = root.canonicalize().unwrap();
    let book = root.join("docs");
    let pages = |directory: PathBuf| {
        let files = fs::read_dir(directory).unwrap();
        let files = files.map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|it| it == "md"))
    };
    let mut checked = 0;
    let directories = [".", "docs", "docs/stores"].map(|directory| root.join(directory));
    for page in directories.into_iter().flat_map(pages) {
        let text = text_of(&page);
        for link in text.split("](").skip(1) {
            let (link, _) = link.split_once(')').unwrap();
            if link.contains("://") {
                continue;
            }
            checked += 1;
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => page.clone(),
                path => page.with_file_name(path),
            };
            let is_there =
                target.exists() && (anchor.is_empty() || anchors(&target).any(|it| it == anchor));
            let is_in_book = !page.starts_with(&book)
                || target
                    .canonicalize()
                    .is_ok_and(|target| target.starts_with(&book));
            assert!(is_in_book && is_there, "{link} in {}", page.display());
        }
    }
    assert!(checked > 50, "{checked}");
}

/// Returns a page without its code blocks.
fn text_of(page: &Path) -> String {
    let text = fs::read_to_string(page).unwrap();
    text.split("```").step_by(2).collect()
}

/// The anchors that GitHub and mdBook give to headings.
fn anchors(page: &Path) -> impl Iterator<Item = String> {
    let text = text_of(page);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let names = headings.map(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = words
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().replace(' ', "-")
    });
    names.collect::<Vec<_>>().into_iter()
}
