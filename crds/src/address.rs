//! The grammar of the backend URLs and host names in a policy.
//!
//! The grammars are regular expressions that RE2 (in the API server) and `regex-lite` (in this
//! crate) interpret identically, so both use the same pattern. They are deliberately strict: a host
//! is a DNS name, a dotted IPv4 address or a bracketed IPv6 address. Other numeric notations are
//! rejected, because they can disguise an address.

use crate::rule::ValidationRule;
use crate::rule::condition::{StringField, StringTest::Matches};

/// The maximum length of a URL or address, in characters.
pub(crate) const MAX_ADDRESS_LENGTH: u32 = 512;

const OCTET: &str = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])";
/// Matches a DNS name. Its last label must start with a letter, because some resolvers would
/// interpret a label that starts with a digit as a number. A final dot makes the name absolute, so
/// that the resolver skips its search domains.
const DNS_NAME: &str =
    "([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?";
const IPV6: &str = "\\[[0-9A-Fa-f:]{2,39}\\]";
const PORT: &str =
    "([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])";
/// Matches anything up to an `@`. This includes a password, which a separate rule rejects with a
/// more specific message.
const USER_INFO: &str = "([^/?#@ ]*@)?";
const URL_WITH_PASSWORD: &str = "^[a-z]+://[^/@]*:[^/@]*@";
/// Matches link-local addresses, cloud metadata services, IPv4-mapped and NAT64 addresses, and
/// 169.254.x.x written in IPv6 (`a9fe`), at any position in a list of hosts.
const FORBIDDEN_HOST: &str = "(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)";

/// Whether an address must include a port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortRequirement {
    Required,
    Optional,
}

/// Whether a URL may include a user name before the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserInfo {
    Allowed,
    Forbidden,
}

/// Returns a regular expression for `host:port`.
pub(crate) fn host_port_pattern() -> String {
    format!("^{}$", authority_pattern(PortRequirement::Required))
}

/// Returns a regular expression for `scheme://user@host:port/path`. The arguments `schemes` and
/// `path` are regular expressions too.
pub(crate) fn url_pattern(
    schemes: &str,
    user: UserInfo,
    port: PortRequirement,
    path: &str,
) -> String {
    let user = if user == UserInfo::Allowed {
        USER_INFO
    } else {
        ""
    };
    format!("^{schemes}://{user}{}{path}$", authority_pattern(port))
}

/// Like [`url_pattern`], but for a URL that lists up to `max_servers` servers of one cluster:
/// `scheme://user@host:port,host:port/path`.
pub(crate) fn cluster_url_pattern(schemes: &str, max_servers: u32, path: &str) -> String {
    let server = authority_pattern(PortRequirement::Optional);
    let max_additional = max_servers - 1;
    format!("^{schemes}://{USER_INFO}{server}(,{server}){{0,{max_additional}}}{path}$")
}

fn authority_pattern(port: PortRequirement) -> String {
    let ipv4 = format!("({OCTET}[.]){{3}}{OCTET}");
    let port = if port == PortRequirement::Required {
        format!(":{PORT}")
    } else {
        format!("(:{PORT})?")
    };

    format!("({ipv4}|{DNS_NAME}|{IPV6}){port}")
}

/// Returns the rules that apply to every address: it must match `grammar`, must not contain a
/// password, and must not point to a forbidden host. `mismatch_message` is reported if it does not
/// match `grammar`.
pub(crate) fn rules(
    field: StringField,
    grammar: String,
    mismatch_message: &str,
) -> Vec<ValidationRule> {
    let password_message =
        "must not contain a password: move it to the Secret named by credentialsSecretRef";
    let forbidden_host_message = "must not be a link-local address or a metadata service";

    vec![
        ValidationRule::all_strings(field, Matches(grammar), mismatch_message),
        ValidationRule::all_strings(field, !Matches(URL_WITH_PASSWORD.into()), password_message)
            .forbidden(),
        ValidationRule::all_strings(
            field,
            !Matches(FORBIDDEN_HOST.into()),
            forbidden_host_message,
        )
        .forbidden(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pattern::is_match;

    #[test]
    fn hosts_must_be_dns_names_dotted_ipv4_or_bracketed_ipv6() {
        let grammar = host_port_pattern();
        for valid in [
            "redis:6379",
            "a.b-c.d:1",
            "10.0.0.255:65535",
            "[::1]:80",
            "[2001:db8::7]:6379",
            "redis_1:1",
            "redis.shop.svc.cluster.local.:6379",
        ] {
            assert!(is_match(&grammar, valid), "{valid}");
        }

        for invalid in [
            "redis",
            "redis:",
            "redis:0",
            "redis:65536",
            "redis:06379",
            ":6379",
            "2852039166:80",
            "0xa9fea9fe:80",
            "169.254.43518:80",
            "10.0.0.256:1",
            "010.0.0.1:1",
            "a..b:1",
            "-a:1",
            "a-:1",
            "::1:80",
            "[::1%eth0]:80",
            "a b:1",
            "a:1\n",
            "[::ffff:169.254.169.254]:80",
            "redis..:6379",
            ".:6379",
            "169.254.169.254.:80",
        ] {
            assert!(!is_match(&grammar, invalid), "{invalid}");
        }
    }

    #[test]
    fn metadata_services_are_forbidden() {
        for forbidden in [
            "http://169.254.169.254",
            "redis://user@169.254.1.1:6379",
            "169.254.169.254:2181",
            "http://100.100.100.200/",
            "http://Metadata.Google.Internal:80",
            "http://metadata.goog",
            "http://metadata.google.internal.",
            "http://[fe80::1]:80",
            "http://[FE9f::1]",
            "http://[fd00:ec2::254]",
            "http://[::ffff:a9fe:a9fe]",
            "http://[0:0:0:0:0:ffff:a9fe:a9fe]",
            "http://[::a9fe:a9fe]",
            "http://[64:ff9b::a9fe:a9fe]",
            "postgres://db:5432,169.254.1.1:5432/app",
            "postgres://me@db,other,metadata.google.internal/app",
            "postgres://100.100.100.200,db/app",
        ] {
            assert!(is_match(FORBIDDEN_HOST, forbidden), "{forbidden}");
        }

        for allowed in [
            "http://169.253.1.1",
            "http://10.169.254.1",
            "redis://redis:6379",
            "http://100.100.100.20",
            "http://[fec0::1]",
            "redis://169.254@redis",
            "postgres://db,10.169.254.1/app",
        ] {
            assert!(!is_match(FORBIDDEN_HOST, allowed), "{allowed}");
        }
    }
}
