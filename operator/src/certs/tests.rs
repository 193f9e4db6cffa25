use super::*;

#[test]
fn an_imminent_expiry_is_reported_until_the_certificate_is_replaced() {
    let readiness = Readiness::new();
    let concern = readiness.concern("certificate");
    let (clock, _) = Clock::manual();
    let now = clock.wall();
    let in_seconds = |seconds: i64| now.unix_seconds() + seconds;

    for (remaining, expected) in [
        (3_601, None),
        (3_600, Some("certificate expires in 3600 s")),
        (-5, Some("certificate has expired")),
        (86_400, None),
    ] {
        report_expiry(in_seconds(remaining), now, &concern);

        let report = format!("{readiness:?}");
        match expected {
            Some(text) => assert!(report.contains(text), "{report}"),
            None => assert!(!report.contains("expire"), "{report}"),
        }
    }
}
