/**
 * Distributed locks through the Pawl sidecar. Start with {@link dev.pawl.client.PawlClient}, and
 * test with {@link dev.pawl.client.MemorySidecar}.
 *
 * <p>No method accepts or returns {@code null}. Every public type is thread-safe, and no method
 * blocks while it holds a monitor, so virtual threads are never pinned.
 */
package dev.pawl.client;
