package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;
import java.util.OptionalLong;

/**
 * The owner of a busy key. It is only a hint, because the key can move at any time.
 *
 * @param owner the owner's name, which by default is the name of its pod
 * @param token the owner's fencing token if it is known, or at another sidecar possibly that of an
 *     earlier lease there
 * @param heldFor the maximum age of the lease, if it is known: for an owner at another sidecar, it
 *     counts from when that sidecar took the key, so the lease may be much younger
 */
public record Holder(String owner, OptionalLong token, Optional<Duration> heldFor) {}
