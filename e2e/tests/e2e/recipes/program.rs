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
    const fn kebab_case_name(self) -> &'static str {
        match self {
            Self::CronSingleton => "cron-singleton",
            Self::LeaderElection => "leader-election",
            Self::MigrationLock => "migration-lock",
            Self::FencedWrite => "fenced-write",
            Self::Counter => "counter",
        }
    }

    const fn camel_case_name(self) -> &'static str {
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
        let name = recipe.kebab_case_name();
        match self {
            Self::Python => {
                let mut command = Command::new(python_interpreter());
                command.arg(match recipe {
                    Recipe::Counter => counter_directory().join("counter.py"),
                    _ => recipes_directory().join(format!("python/{}.py", name.replace('-', "_"))),
                });
                command
                    .env("PYTHONPATH", recipes_directory().join("python"))
                    .env("PYTHONDONTWRITEBYTECODE", "1");
                command
            }
            Self::JavaScript => {
                let mut command = Command::new("node");
                command.arg(build_javascript().join(format!("{name}.mjs")));
                command
            }
            Self::Go => Command::new(build_go().join(name)),
            Self::Java => {
                let mut command = Command::new("java");
                command
                    .arg("-cp")
                    .arg(format!("{0}/classes:{0}/lib/*", build_java().display()));
                // These flags shorten the JVM's startup. A client needs only one core.
                command.args([
                    "-XX:TieredStopAtLevel=1",
                    "-XX:+UseSerialGC",
                    recipe.camel_case_name(),
                ]);
                command
            }
        }
    }
}

fn recipes_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/recipes")
}

/// Returns the directory with the sources of [`Recipe::Counter`].
fn counter_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/recipes/counter")
}

/// Returns the directory for a language's build output, which is kept between test runs.
fn build_directory(language: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("recipes")
        .join(language);
    fs::create_dir_all(&directory).expect("the build directory is writable");
    directory
}

/// Runs a build step. If it fails, panics with `remedy` as a hint for the developer.
fn run_build_step(command: &mut Command, remedy: &str) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}; {remedy}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}; {remedy}");
}

/// Creates a virtual environment with the database driver, and returns its interpreter.
fn python_interpreter() -> &'static Path {
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    PYTHON.get_or_init(|| {
        let directory = build_directory("python");
        let python = directory.join("bin/python");

        if !directory.join("ready").exists() {
            run_build_step(
                Command::new("python3").args(["-m", "venv"]).arg(&directory),
                "apt-get install python3-venv",
            );
            let install = ["-m", "pip", "install", "--quiet", "psycopg[binary]==3.2.13"];
            run_build_step(
                Command::new(&python).args(install),
                "the package index must be reachable",
            );
            fs::write(directory.join("ready"), "").expect("the build directory is writable");
        }

        python
    })
}

/// Copies the JavaScript sources to the build directory and installs their dependencies there.
/// Returns that directory.
fn build_javascript() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let directory = build_directory("javascript");

        for entry in
            fs::read_dir(recipes_directory().join("javascript")).expect("the recipes exist")
        {
            let file = entry.expect("the directory is readable").path();
            if file.is_file() {
                let name = file.file_name().expect("a file has a name");
                fs::copy(&file, directory.join(name)).expect("the build directory is writable");
            }
        }
        fs::copy(
            counter_directory().join("counter.mjs"),
            directory.join("counter.mjs"),
        )
        .expect("the build directory is writable");

        let install = ["ci", "--silent", "--no-audit", "--no-fund"];
        run_build_step(
            Command::new("npm").args(install).current_dir(&directory),
            "apt-get install npm",
        );

        directory
    })
}

/// Compiles the Go programs, and returns the directory with the binaries.
fn build_go() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let directory = build_directory("go");

        // The overlay adds the counter to the recipes' Go module without writing to the source
        // tree.
        let from = counter_directory().join("main.go");
        let to = recipes_directory().join("go/counter/main.go");
        let overlay = directory.join("overlay.json");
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
            &format!("{}/", directory.display()),
            "./...",
            "./counter",
        ];
        run_build_step(
            Command::new("go")
                .args(build)
                .current_dir(recipes_directory().join("go")),
            "Go must be installed",
        );

        directory
    })
}

/// Downloads the Java dependencies and compiles the sources. Returns the directory that contains
/// `lib` and `classes`.
fn build_java() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let directory = build_directory("java");

        let pom = recipes_directory().join("java/pom.xml");
        let mut fetch = Command::new("mvn");
        fetch
            .args(["-q", "-B", "-f"])
            .arg(&pom)
            .arg("dependency:copy-dependencies");
        fetch.arg(format!(
            "-DoutputDirectory={}",
            directory.join("lib").display()
        ));
        if !directory.join("lib").exists() {
            run_build_step(&mut fetch, "apt-get install maven");
        }

        let sources = fs::read_dir(recipes_directory().join("java"))
            .expect("the recipes exist")
            .map(|entry| entry.expect("the directory is readable").path())
            .filter(|file| {
                file.extension()
                    .is_some_and(|extension| extension == "java")
            });
        let mut compile = Command::new("javac");
        compile
            .arg("-d")
            .arg(directory.join("classes"))
            .args(sources);
        compile.arg(counter_directory().join("Counter.java"));
        run_build_step(&mut compile, "apt-get install default-jdk-headless");

        directory
    })
}
