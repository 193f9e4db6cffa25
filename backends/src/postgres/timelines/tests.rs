use super::*;

const PRIMARY: ClusterMember = ClusterMember {
    system_id: 7,
    timeline: Some(1),
    started_us: 100,
    is_writable: true,
};

fn standby(timeline: i64) -> ClusterMember {
    ClusterMember {
        timeline: Some(timeline),
        started_us: 200,
        is_writable: false,
        ..PRIMARY
    }
}

/// Returns a writable server that is distinct from [`PRIMARY`].
fn promoted(timeline: i64) -> ClusterMember {
    ClusterMember {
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
        (vec![PRIMARY, promoted(1)], Err(ClusterError::TwoPrimaries)),
        (vec![standby(1)], Err(ClusterError::NoPrimary)),
        (vec![], Err(ClusterError::NoPrimary)),
        // The standby follows a primary that is not in the URL, or is unreachable.
        (
            vec![PRIMARY, standby(2)],
            Err(ClusterError::PrimaryReplaced {
                timeline: 1,
                newest: 2,
            }),
        ),
    ] {
        assert_eq!(find_primary(&mut None, &members), expected, "{members:?}");
    }
}

#[test]
fn without_timelines_exactly_one_server_must_be_writable() {
    let [primary, reader, rival] = [PRIMARY, standby(1), promoted(2)].map(|member| ClusterMember {
        timeline: None,
        ..member
    });

    assert_eq!(find_primary(&mut None, &[reader, primary]), Ok(1));
    assert_eq!(find_primary(&mut None, &[standby(2), primary]), Ok(1));
    for members in [[primary, rival], [PRIMARY, rival]] {
        let result = find_primary(&mut None, &members);
        assert_eq!(result, Err(ClusterError::TwoPrimaries));
    }
}

#[test]
fn a_server_from_a_different_cluster_is_refused() {
    let foreign = ClusterMember {
        system_id: 8,
        ..promoted(9)
    };
    let mut seen = None;

    assert_eq!(
        find_primary(&mut seen, &[PRIMARY, foreign]),
        Err(ClusterError::MixedClusters)
    );
    assert_eq!(find_primary(&mut seen, &[PRIMARY]), Ok(0));

    // It is refused even while the servers of the known cluster are unreachable.
    assert_eq!(
        find_primary(&mut seen, &[foreign]),
        Err(ClusterError::MixedClusters)
    );
}

#[test]
fn a_former_primary_is_refused_while_the_new_one_is_down() {
    let mut seen = None;
    assert_eq!(find_primary(&mut seen, &[PRIMARY, promoted(2)]), Ok(1));

    let replaced = ClusterError::PrimaryReplaced {
        timeline: 1,
        newest: 2,
    };
    assert_eq!(find_primary(&mut seen, &[PRIMARY]), Err(replaced));

    assert_eq!(find_primary(&mut seen, &[PRIMARY, promoted(2)]), Ok(1));
}
