//! Finds the recipes in the pages for users.

use std::fs;

use pawl_e2e::chart::{read_file, repo_root};
use serde::Deserialize;
use serde_json::Value;

/// The only condition of a step that the stand-in for GitHub's runner knows.
const CLEANUP_CONDITION: &str = "always() && env.PAWL_LEASE != ''";

/// A line, a script, or a job of GitHub Actions.
#[derive(Debug)]
pub(super) struct Recipe {
    pub(super) page: String,
    pub(super) steps: Vec<RecipeStep>,
    pub(super) is_workflow: bool,
}

/// What one shell runs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RecipeStep {
    pub(super) run: String,
    /// Set for a step that also runs after a failure or a cancellation.
    #[serde(rename = "if")]
    pub(super) condition: Option<String>,
    pub(super) env: Value,
}

impl Recipe {
    fn from_script(page: &str, script: &str) -> Self {
        let step = RecipeStep {
            run: script.into(),
            ..RecipeStep::default()
        };
        Self {
            page: page.into(),
            steps: vec![step],
            is_workflow: false,
        }
    }

    fn from_workflow(page: &str, yaml: &str) -> Self {
        let workflow: Value = serde_saphyr::from_str(yaml).unwrap();
        let job = workflow["jobs"]
            .as_object()
            .unwrap()
            .values()
            .next()
            .unwrap();
        let mut steps = Vec::<RecipeStep>::deserialize(&job["steps"]).unwrap();
        steps.retain(|step| !step.run.is_empty());
        for condition in steps.iter().filter_map(|step| step.condition.as_deref()) {
            assert_eq!(condition, CLEANUP_CONDITION);
        }

        Self {
            page: page.into(),
            steps,
            is_workflow: true,
        }
    }

    pub(super) fn contains(&self, text: &str) -> bool {
        self.steps.iter().any(|step| step.run.contains(text))
    }

    pub(super) fn skips_if_held(&self) -> bool {
        self.contains(" -n ")
    }

    pub(super) fn has_cleanup(&self) -> bool {
        self.steps.iter().any(|step| step.condition.is_some())
    }

    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        self.steps
            .iter()
            .flat_map(|step| step.run.split_whitespace())
    }

    /// Returns how many copies of the recipe can work at a time.
    pub(super) fn permits(&self) -> usize {
        let count = self.words().skip_while(|word| *word != "-j").nth(1);
        count.map_or(1, |count| count.parse().unwrap())
    }
}

pub(super) fn all_recipes() -> Vec<Recipe> {
    let mut pages = vec!["README.md".to_owned()];
    for directory in ["docs", "docs/backends"] {
        let files = fs::read_dir(repo_root().join(directory)).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        for path in paths.filter(|path| path.extension().is_some_and(|it| it == "md")) {
            pages.push(format!(
                "{directory}/{}",
                path.file_name().unwrap().display()
            ));
        }
    }
    pages.sort();

    let mut recipes = Vec::new();
    for page in &pages {
        let markdown = read_file(&repo_root().join(page));
        for block in markdown.split("```").skip(1).step_by(2) {
            let (_language, code) = block.split_once('\n').unwrap();
            recipes.extend(parse_block(page, code));
        }
    }
    recipes
}

fn parse_block(page: &str, code: &str) -> Vec<Recipe> {
    if code.starts_with("jobs:") {
        return vec![Recipe::from_workflow(page, code)];
    }
    if code.contains("$(pawl acquire") {
        // The script may follow the help of `pawl acquire`.
        let script = code.rsplit("Example:").next().unwrap();
        return vec![Recipe::from_script(page, script)];
    }

    let commands = code.lines().filter_map(|line| {
        // A crontab has a schedule and a directory before the program.
        let line = line.rsplit("/usr/local/bin/").next()?.trim();
        let takes_lock = line.trim_start_matches("exec ").starts_with("pawl run ");
        // In the help, an explanation follows after several spaces.
        line.split("  ")
            .next()
            .filter(|_| takes_lock && !line.contains("--lease"))
    });
    commands
        .map(|line| Recipe::from_script(page, line))
        .collect()
}
