//! What people build at first, as they do it: the examples of README and the quick start in an empty directory,
//! and the command line from its package.

mod tls;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use integration_tests::program::cargo;

fn sources() -> PathBuf {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    sources.canonicalize().unwrap()
}

/// Runs the application in `folder`, and returns what it prints.
fn run(folder: &Path, configure: impl FnOnce(&mut Command)) -> String {
    let mut cargo = in_application(folder, "run");
    configure(&mut cargo);
    succeeded(&mut cargo)
}

/// A cargo command in `folder`, with the versions that are here, so that a new one elsewhere does not fail a test,
/// and with what is compiled of them.
fn in_application(folder: &Path, command: &str) -> Command {
    fs::copy(sources().join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
    let compiled = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let mut cargo = cargo();
    cargo
        .args([command, "--quiet", "--target-dir"])
        .arg(folder.join("target"));
    cargo.env("CARGO_BUILD_BUILD_DIR", compiled);
    cargo.current_dir(folder);
    cargo
}

/// What `command` prints.
fn succeeded(command: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

/// The first block of `language` in `page`.
fn block<'a>(page: &'a str, language: &str) -> &'a str {
    let (_, rest) = page
        .split_once(&format!("```{language}\n"))
        .expect("a block");
    rest.split_once("```").expect("its end").0
}

#[test]
#[ignore = "slow"]
fn the_example_of_the_readme_runs_in_an_empty_directory() {
    run_first_example("README.md");
}

#[test]
#[ignore = "slow"]
fn the_quick_start_runs_in_an_empty_directory() {
    run_first_example("docs/quick-start.md");
}

/// Creates a package with the first dependencies that a page shows. Returns the page's text.
fn write_manifest(folder: &Path, page: &str) -> String {
    let page = fs::read_to_string(sources().join(page)).unwrap();
    let package = "[package]\nname = \"first\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n";
    let dependencies = block(&page, "toml").replace("../distlock", sources().to_str().unwrap());
    fs::write(
        folder.join("Cargo.toml"),
        format!("{package}{dependencies}"),
    )
    .unwrap();
    page
}

fn run_first_example(page: &str) {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("src")).unwrap();
    let page = write_manifest(folder.path(), page);
    fs::write(at("src/main.rs"), block(&page, "rust,no_run")).unwrap();
    let said = run(folder.path(), |_| ());
    assert!(said.contains("with fencing token "), "{said}");

    // It has no other stores; the URLs of those lead to the features.
    fs::write(at("src/main.rs"), OTHER_STORES).unwrap();
    let said = run(folder.path(), |_| ());
    for (line, feature) in said.lines().zip(["postgres", "etcd"]) {
        let advice = format!("is not compiled in; enable the feature `{feature}`");
        assert!(line.contains(&advice), "{line}");
    }
    assert_eq!(said.lines().count(), 2);
}

const OTHER_STORES: &str = r#"
#[tokio::main]
async fn main() {
    for url in ["postgresql://h/d", "etcd://h"] {
        println!("{}", distlock::open(url).await.err().expect("an error"));
    }
}
"#;

/// What is published is complete, also for one store.
#[test]
#[ignore = "slow"]
fn the_command_line_is_built_from_its_package() {
    let folder = tempfile::tempdir().unwrap();
    let mut package = cargo();
    package.args(["package", "--workspace", "--no-verify", "--allow-dirty"]);
    package.arg("--target-dir").arg(folder.path());
    succeeded(package.current_dir(sources()));

    // In the place of those that are published.
    let packages = folder.path().join("package");
    let mut patches = "[patch.crates-io]\n".to_owned();
    let version = concat!("-", env!("CARGO_PKG_VERSION"));
    for file in fs::read_dir(&packages).unwrap() {
        let path = file.unwrap().path();
        if path
            .extension()
            .is_none_or(|extension| extension != "crate")
        {
            continue;
        }
        succeeded(
            Command::new("tar")
                .arg("xf")
                .arg(&path)
                .current_dir(&packages),
        );
        let unpacked = path.with_extension("");
        let name = unpacked.file_name().unwrap().to_str().unwrap();
        let name = name.strip_suffix(version).unwrap();
        patches += &format!("{name}.path = {unpacked:?}\n");
    }
    let config = packages.join("config.toml");
    fs::write(&config, patches).unwrap();

    let program = packages.join(format!("lock-cli{version}"));
    let said = run(&program, |cargo| {
        cargo.arg("--config").arg(config);
        cargo.args(["--no-default-features", "--features", "sqlite"]);
        cargo.args(["--", "--store", "sqlite:locks.db", "run", "k", "--", "echo"]);
        cargo.arg("under the lock");
    });
    assert_eq!(said, "under the lock\n");
}
