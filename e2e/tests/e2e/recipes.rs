//! Tests every recipe in `docs/recipes`, in each language, against a real sidecar.

pub(crate) mod clients;
pub(crate) mod program;
pub(crate) mod scenarios;

use program::Language;
use scenarios::{cron_singleton, fenced_write, leader_election, migration_lock};

/// Defines a module for each language, with one test for each recipe.
macro_rules! in_each_language {
    ($($language:ident => $variant:ident),*) => {$(
        mod $language {
            use super::Language;

            #[tokio::test]
            async fn cron_singleton_runs_one_at_a_time() {
                super::cron_singleton(Language::$variant).await;
            }

            #[tokio::test]
            async fn leader_election_has_one_leader_and_a_successor() {
                super::leader_election(Language::$variant).await;
            }

            #[tokio::test]
            async fn migration_lock_migrates_once() {
                super::migration_lock(Language::$variant).await;
            }

            #[tokio::test]
            async fn fenced_write_rejects_a_stale_write() {
                super::fenced_write(Language::$variant).await;
            }
        }
    )*};
}
in_each_language!(python => Python, javascript => JavaScript, go => Go, java => Java);

/// Defines a module for each language, with the tests of its client file: the source file through
/// which that language's recipes call the sidecar.
macro_rules! with_each_client_file {
    ($($language:ident => $variant:ident),*) => {
        mod client_file {
            use super::{Language, clients};
            $(mod $language {
                use rustix::process::Signal;

                use super::{Language, clients};

                #[tokio::test]
                async fn reports_a_loss_when_its_sidecar_is_killed() {
                    clients::reports_a_loss(Language::$variant, Signal::KILL).await;
                }

                #[tokio::test]
                async fn reports_a_loss_immediately_after_the_lost_event() {
                    clients::reports_a_loss(Language::$variant, Signal::TERM).await;
                }

                #[tokio::test]
                async fn serves_several_callers_and_survives_closed_connections() {
                    clients::serves_several_callers(Language::$variant).await;
                }
            })*
        }
    };
}
with_each_client_file!(python => Python, javascript => JavaScript, go => Go, java => Java);
