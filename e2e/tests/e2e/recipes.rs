//! Tests every recipe of `docs/recipes`, in each language, with a real sidecar.

pub(crate) mod clients;
pub(crate) mod program;
pub(crate) mod stories;

use program::Language;

macro_rules! in_each_language {
    ($($language:ident => $variant:ident),*) => {$(
        mod $language {
            use super::{Language, stories};

            #[tokio::test]
            async fn cron_singleton_runs_one_at_a_time() {
                stories::cron_singleton(Language::$variant).await;
            }

            #[tokio::test]
            async fn leader_election_has_one_leader_and_a_successor() {
                stories::leader_election(Language::$variant).await;
            }

            #[tokio::test]
            async fn migration_lock_migrates_once() {
                stories::migration_lock(Language::$variant).await;
            }

            #[tokio::test]
            async fn fenced_write_refuses_a_late_one() {
                stories::fenced_write(Language::$variant).await;
            }
        }
    )*};
}
in_each_language!(python => Python, javascript => JavaScript, go => Go, java => Java);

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
                async fn reports_a_loss_at_once_after_the_event() {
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
