// Package pawl acquires distributed locks through the Pawl sidecar.
//
// A [Client] has four operations:
//
//   - [Client.Lock] waits for a key. [Client.WithLock] also runs a function and releases the key.
//   - [Client.TryLock] gives up if somebody holds the key.
//   - [Client.Once] runs a job unless it is already done.
//   - [Client.Lead] runs a function in each term as the leader.
//
// [Client.Holder] asks who holds a key.
//
// The sidecar renews a [Lease] until it is released, and frees its keys if the process dies. Work
// that acquires its own key again logs a warning and waits for itself, unless it is [Reentrant].
//
// # When a lease is lost
//
// The lease's context is canceled a [Margin] before the deadline, or as soon as the sidecar reports
// a loss. Its [context.Cause] then matches [ErrLost]. The client does not release the key until the
// work has ended, but it cannot extend the deadline. Work that ignores its context, or that is
// paused, can overlap with the next holder, and only the fencing token ([Lease.Token]) stops it.
//
// # Errors
//
// An operation returns the error of its context if that ends the wait. Its own errors are of the
// type [*Error], and match [ErrHeld], [ErrLost], [ErrUnavailable] or [ErrInvalid].
//
// # Testing
//
// A [MemorySidecar] grants locks without any server, and lets a test make them busy, lost or
// unavailable.
package pawl
