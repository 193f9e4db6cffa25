//! Runs the shell recipes of the documentation that take a lock, and cancels them while they wait
//! and while they work.

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::{
    cli::{CliFixture, MEMORY_BACKEND},
    sidecar::TestSidecar,
    wait::wait_for,
};
use rustix::process::Signal;

use self::{
    job::{Cancellation, Job},
    recipe::{Recipe, all_recipes},
};
use super::servers::start_redis;

mod job;
mod recipe;

const SHELLS: [&str; 3] = ["bash", "dash", "busybox sh"];

/// The page whose recipes run in a CI system.
const CI_PAGE: &str = "docs/deploy.md";

/// The servers of one recipe. A second copy of the recipe stands for every rival.
struct Deployment {
    recipe: Recipe,
    fixture: CliFixture,
    _sidecar: TestSidecar,
    /// Replaces every backend that the recipe names.
    redis: RedisServer,
}

impl Deployment {
    fn start(recipe: Recipe) -> Self {
        // The ttl is beyond the tests' timeout, so a key never becomes free by expiring.
        let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, lease: {{ttl: 1m}}"));
        Self {
            recipe,
            _sidecar: fixture.start_sidecar(&[]),
            fixture,
            redis: start_redis().0,
        }
    }

    fn start_job<'a>(&'a self, shell: &'a str) -> Job<'a> {
        Job::start(
            &self.recipe,
            shell,
            self.fixture.path("api"),
            self.redis.url(),
        )
    }

    /// Starts a job, and waits until it works. A cancelled job's shell can end before its key is
    /// free, so one that skips its work is repeated.
    fn start_holder<'a>(&'a self, shell: &'a str) -> Job<'a> {
        wait_for("a job that works").block_until_ok(|| {
            let mut job = self.start_job(shell);
            if job.wait_for_work() {
                return Ok(job);
            }

            assert!(self.recipe.skips_if_held(), "{}", job.output());
            Err(job.output())
        })
    }

    /// Takes all permits, which fails if one is not free, or the run is marked as done.
    fn occupy<'a>(&'a self, shell: &'a str) -> Vec<Job<'a>> {
        let permits = 0..self.recipe.permits();
        permits.map(|_| self.start_holder(shell)).collect()
    }

    fn assert_free(&self, shell: &str) {
        for holder in self.occupy(shell) {
            holder.finish(1);
        }
    }

    fn cancel_while_waiting(&self, shell: &str, cancellation: Cancellation) {
        let holders = self.occupy(shell);
        let mut waiter = self.start_job(shell);
        if !self.recipe.skips_if_held() {
            wait_for("the job waits").block_until(|| waiter.output().contains("waiting"));
            waiter.cancel(cancellation);
        }

        waiter.wait_for_end();
        for holder in holders {
            holder.finish(1);
        }

        self.assert_free(shell);
        assert_eq!(waiter.started_programs(), 0, "{}", waiter.output());
    }

    fn cancel_while_working(&self, shell: &str, cancellation: Cancellation) {
        let mut job = self.start_holder(shell);

        job.cancel(cancellation);
        job.wait_for_end();

        self.assert_free(shell);
        assert!(!job.is_working(), "{}", job.output());
        assert_eq!(job.started_programs(), 1, "{}", job.output());
    }
}

/// Cancels a recipe in each shell, by each of `group_signals` and in the ways of a CI runner.
fn check_recipe(recipe: Recipe, group_signals: &[Signal]) {
    // A standby passes HUP on as a request to reload.
    let ends_it = |signal: &Signal| *signal != Signal::HUP || !recipe.contains("--standby");
    let signals = group_signals.iter().copied().filter(ends_it);
    let mut cancellations: Vec<_> = signals.map(Cancellation::Group).collect();
    if recipe.page == CI_PAGE {
        cancellations.push(Cancellation::ShellAlone);
    }

    let deployment = Deployment::start(recipe);
    for shell in SHELLS {
        for &cancellation in &cancellations {
            println!("{shell}, {cancellation:?}: {:?}", deployment.recipe);
            deployment.cancel_while_waiting(shell, cancellation);
            deployment.cancel_while_working(shell, cancellation);
        }
        if deployment.recipe.has_cleanup() {
            deployment.cancel_while_working(shell, Cancellation::Unnoticed);
        }
    }

    // This comes last, because a success may leave a mark.
    assert!(deployment.start_job(SHELLS[0]).finish(0));
}

fn find_recipe(page: &str, text: &str) -> Recipe {
    let is_meant = |recipe: &Recipe| recipe.page == page && recipe.contains(text);
    all_recipes().into_iter().find(is_meant).unwrap()
}

fn check_main_recipe(page: &str, text: &str) {
    check_recipe(find_recipe(page, text), &[Signal::INT]);
}

#[test]
fn a_cancelled_deploy_stops() {
    check_main_recipe(CI_PAGE, "pawl run -w");
}

#[test]
fn a_cancelled_workflow_stops_and_frees_its_key() {
    check_main_recipe(CI_PAGE, "pawl acquire");
}

/// A second TERM would interrupt the command's clean-up.
#[test]
fn a_workflow_that_is_stopped_signals_its_command_once() {
    const COUNT_SIGNALS: &str = "python3 -uc 'import signal, time
signal.signal(signal.SIGTERM, lambda *_: print(\"got TERM\"))
print(1, file=open(\"started\", \"w\", buffering=1))
time.sleep(3)'";
    let mut recipe = find_recipe(CI_PAGE, "pawl acquire");
    for step in &mut recipe.steps {
        step.run = step.run.replace("./migrate", COUNT_SIGNALS);
    }
    let deployment = Deployment::start(recipe);
    let mut job = deployment.start_holder(SHELLS[0]);

    job.cancel(Cancellation::Unnoticed);
    job.wait_for_end();

    let output = job.output();
    assert_eq!(output.matches("got TERM").count(), 1, "{output}");
}

#[test]
fn a_workflow_ends_a_slow_command_before_its_next_step() {
    let mut recipe = find_recipe(CI_PAGE, "pawl acquire");
    for step in &mut recipe.steps {
        step.run = step.run.replace(" 20m ", " 2s ");
    }
    let deployment = Deployment::start(recipe);
    let mut job = deployment.start_holder(SHELLS[0]);

    job.wait_for_end();

    assert!(!job.is_working(), "{}", job.output());
    assert!(!job.output().contains("still running"), "{}", job.output());
    assert_eq!(job.started_programs(), 1, "{}", job.output());
}

#[test]
fn a_cancelled_script_stops_and_frees_its_key() {
    check_main_recipe("docs/cli.md", "pawl acquire");
}

#[test]
#[ignore = "cancels about 500 runs, which takes two minutes"]
fn every_cancelled_recipe_stops_and_frees_its_key() {
    for recipe in all_recipes() {
        check_recipe(recipe, &[Signal::INT, Signal::TERM, Signal::HUP]);
    }
}
