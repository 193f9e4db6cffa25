use super::*;

const PRIMARY: Member = Member {
    system: 7,
    timeline: 1,
    started_us: 100,
    is_writable: true,
};

fn standby(timeline: i64) -> Member {
    Member {
        timeline,
        started_us: 200,
        is_writable: false,
        ..PRIMARY
    }
}

/// Returns a writable server that is distinct from [`PRIMARY`].
fn promoted(timeline: i64) -> Member {
    Member {
        is_writable: true,
        ..standby(timeline)
    }
}

#[test]
fn the_writable_server_on_the_newest_timeline_is_the_primary() {
    for (members, expected) in [
        (vec![PRIMARY], Ok(0)),
        (vec![standby(1), PRIMARY], Ok(1)),
        // Two addresses of the same server.
        (vec![PRIMARY, PRIMARY], Ok(1)),
        // A former primary that was restarted.
        (vec![PRIMARY, promoted(2)], Ok(1)),
        (vec![promoted(2), PRIMARY], Ok(0)),
        (vec![PRIMARY, promoted(1)], Err(Refusal::TwoPrimaries)),
        (vec![standby(1)], Err(Refusal::NoPrimary)),
        (vec![], Err(Refusal::NoPrimary)),
        // The standby follows a primary that is not in the URL, or is unreachable.
        (
            vec![PRIMARY, standby(2)],
            Err(Refusal::Replaced {
                timeline: 1,
                newest: 2,
            }),
        ),
    ] {
        assert_eq!(find_primary(&mut None, &members), expected, "{members:?}");
    }
}

#[test]
fn a_server_of_another_cluster_is_refused() {
    let foreign = Member {
        system: 8,
        ..promoted(9)
    };
    let mut seen = None;

    assert_eq!(
        find_primary(&mut seen, &[PRIMARY, foreign]),
        Err(Refusal::Mixed)
    );
    assert_eq!(find_primary(&mut seen, &[PRIMARY]), Ok(0));

    // It is refused even while the servers of the known cluster are unreachable.
    assert_eq!(find_primary(&mut seen, &[foreign]), Err(Refusal::Mixed));
}

#[test]
fn a_former_primary_is_refused_while_the_new_one_is_down() {
    let mut seen = None;
    assert_eq!(find_primary(&mut seen, &[PRIMARY, promoted(2)]), Ok(1));

    let replaced = Refusal::Replaced {
        timeline: 1,
        newest: 2,
    };
    assert_eq!(find_primary(&mut seen, &[PRIMARY]), Err(replaced));

    assert_eq!(find_primary(&mut seen, &[PRIMARY, promoted(2)]), Ok(1));
}
