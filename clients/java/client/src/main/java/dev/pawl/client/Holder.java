package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;
import java.util.OptionalLong;

/**
 * The owner of a busy key. It is only a hint, because the key can move at any time.
 *
 * @param owner the owner's name, which by default is the name of its pod
 * @param token the owner's fencing token, if the sidecar knows it
 * @param heldFor the time since the grant, if the sidecar knows it
 */
public record Holder(String owner, OptionalLong token, Optional<Duration> heldFor) {}
