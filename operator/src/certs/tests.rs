use super::*;

#[test]
fn an_imminent_expiry_is_reported_until_the_certificate_is_replaced() {
    let readiness = Readiness::new();
    let concern = readiness.concern("certificate");
    let (clock, _) = Clock::manual();
    let now = clock.wall();
    let in_seconds = |seconds: i64| now.unix_seconds() + seconds;
    let is_reported = || format!("{readiness:?}").contains("expires in");

    for (remaining, expected) in [(3_601, false), (3_600, true), (-5, true), (86_400, false)] {
        report_expiry(in_seconds(remaining), now, &concern);
        assert_eq!(is_reported(), expected, "{remaining} s left");
    }
}
