//! Builds the recipes of each language once per test run, outside the source tree, and provides the
//! commands that run them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use serde_json::json;

/// A language in which the recipes are written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Language {
    Python,
    JavaScript,
    Go,
    Java,
}

/// A program in `docs/recipes` that exists in each language.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Recipe {
    CronSingleton,
    LeaderElection,
    MigrationLock,
    FencedWrite,
    /// A test program rather than a recipe. It uses the client file from several threads.
    Counter,
}

impl Recipe {
    const fn kebab(self) -> &'static str {
        match self {
            Self::CronSingleton => "cron-singleton",
            Self::LeaderElection => "leader-election",
            Self::MigrationLock => "migration-lock",
            Self::FencedWrite => "fenced-write",
            Self::Counter => "counter",
        }
    }

    const fn camel(self) -> &'static str {
        match self {
            Self::CronSingleton => "CronSingleton",
            Self::LeaderElection => "LeaderElection",
            Self::MigrationLock => "MigrationLock",
            Self::FencedWrite => "FencedWrite",
            Self::Counter => "Counter",
        }
    }
}

impl Language {
    /// Returns the command that runs a recipe, without arguments. Builds the language's recipes on
    /// first use.
    pub(crate) fn command(self, recipe: Recipe) -> Command {
        let name = recipe.kebab();
        match self {
            Self::Python => {
                let mut command = Command::new(python());
                command.arg(match recipe {
                    Recipe::Counter => counter().join("counter.py"),
                    _ => recipes().join(format!("python/{}.py", name.replace('-', "_"))),
                });
                command
                    .env("PYTHONPATH", recipes().join("python"))
                    .env("PYTHONDONTWRITEBYTECODE", "1");
                command
            }
            Self::JavaScript => {
                let mut command = Command::new("node");
                command.arg(javascript().join(format!("{name}.mjs")));
                command
            }
            Self::Go => Command::new(go().join(name)),
            Self::Java => {
                let mut command = Command::new("java");
                command
                    .arg("-cp")
                    .arg(format!("{0}/classes:{0}/lib/*", java().display()));
                // These flags shorten the JVM's startup. A client needs only one core.
                command.args([
                    "-XX:TieredStopAtLevel=1",
                    "-XX:+UseSerialGC",
                    recipe.camel(),
                ]);
                command
            }
        }
    }
}

fn recipes() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/recipes")
}

/// Returns the directory with the sources of [`Recipe::Counter`].
fn counter() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/recipes/counter")
}

/// Returns the directory for a language's build output, which is kept between test runs.
fn scratch(language: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("recipes")
        .join(language);
    fs::create_dir_all(&folder).expect("the build directory is writable");
    folder
}

/// Runs a build step. If it fails, panics with `remedy` as a hint for the developer.
fn run(command: &mut Command, remedy: &str) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}; {remedy}"));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {said}; {remedy}");
}

/// Creates a virtual environment with the database driver, and returns its interpreter.
fn python() -> &'static Path {
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    PYTHON.get_or_init(|| {
        let folder = scratch("python");
        let python = folder.join("bin/python");

        if !folder.join("ready").exists() {
            run(
                Command::new("python3").args(["-m", "venv"]).arg(&folder),
                "apt-get install python3-venv",
            );
            let install = ["-m", "pip", "install", "--quiet", "psycopg[binary]==3.2.13"];
            run(
                Command::new(&python).args(install),
                "the package index must be reachable",
            );
            fs::write(folder.join("ready"), "").expect("the build directory is writable");
        }

        python
    })
}

/// Copies the JavaScript sources to the build directory and installs their dependencies there.
/// Returns that directory.
fn javascript() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let folder = scratch("javascript");

        for entry in fs::read_dir(recipes().join("javascript")).expect("the recipes exist") {
            let file = entry.expect("the directory is readable").path();
            if file.is_file() {
                let name = file.file_name().expect("a file has a name");
                fs::copy(&file, folder.join(name)).expect("the build directory is writable");
            }
        }
        fs::copy(counter().join("counter.mjs"), folder.join("counter.mjs"))
            .expect("the build directory is writable");

        let install = ["ci", "--silent", "--no-audit", "--no-fund"];
        run(
            Command::new("npm").args(install).current_dir(&folder),
            "apt-get install npm",
        );

        folder
    })
}

/// Compiles the Go programs, and returns the directory with the binaries.
fn go() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let folder = scratch("go");

        // The overlay adds the counter to the recipes' Go module without writing to the source
        // tree.
        let from = counter().join("main.go");
        let to = recipes().join("go/counter/main.go");
        let overlay = folder.join("overlay.json");
        fs::write(
            &overlay,
            json!({ "Replace": { to.display().to_string(): from } }).to_string(),
        )
        .expect("the build directory is writable");

        let overlay = format!("-overlay={}", overlay.display());
        let build = [
            "build",
            &overlay,
            "-o",
            &format!("{}/", folder.display()),
            "./...",
            "./counter",
        ];
        run(
            Command::new("go")
                .args(build)
                .current_dir(recipes().join("go")),
            "Go must be installed",
        );

        folder
    })
}

/// Downloads the Java dependencies and compiles the sources. Returns the directory that contains
/// `lib` and `classes`.
fn java() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let folder = scratch("java");

        let pom = recipes().join("java/pom.xml");
        let mut fetch = Command::new("mvn");
        fetch
            .args(["-q", "-B", "-f"])
            .arg(&pom)
            .arg("dependency:copy-dependencies");
        fetch.arg(format!(
            "-DoutputDirectory={}",
            folder.join("lib").display()
        ));
        if !folder.join("lib").exists() {
            run(&mut fetch, "apt-get install maven");
        }

        let sources = fs::read_dir(recipes().join("java"))
            .expect("the recipes exist")
            .map(|entry| entry.expect("the directory is readable").path())
            .filter(|file| {
                file.extension()
                    .is_some_and(|extension| extension == "java")
            });
        let mut compile = Command::new("javac");
        compile.arg("-d").arg(folder.join("classes")).args(sources);
        compile.arg(counter().join("Counter.java"));
        run(&mut compile, "apt-get install default-jdk-headless");

        folder
    })
}
