package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// queueDelay is how long a holder waits before it releases, so that the waiter has time to queue.
const queueDelay = 5 * time.Millisecond

// burstPause is the time from the end of one burst to the start of the next.
const burstPause = 30 * time.Millisecond

var lastKey atomic.Int64

// freshKey returns a key that no client has used before.
func freshKey() string {
	return fmt.Sprintf("fresh/%d/%d", os.Getpid(), lastKey.Add(1))
}

func medianMicros(times []time.Duration) float64 {
	slices.Sort(times)
	return float64(times[len(times)/2]) / float64(time.Microsecond)
}

// cycles measures how long a caller waits, with a pause before each cycle. An empty sameKey means a
// fresh key each time.
func cycles(lock client, count int, thinkTime, holdTime time.Duration, sameKey string) []any {
	var acquires, releases, totals []time.Duration
	for range count {
		key := sameKey
		if key == "" {
			key = freshKey()
		}
		time.Sleep(thinkTime)

		start := time.Now()
		release := lock(0, key)
		acquired := time.Since(start)
		time.Sleep(holdTime)

		start = time.Now()
		release()
		released := time.Since(start)

		acquires = append(acquires, acquired)
		releases = append(releases, released)
		totals = append(totals, acquired+released)
	}
	return []any{medianMicros(acquires), medianMicros(releases), medianMicros(totals)}
}

// load counts the cycles that concurrent callers complete in the given time.
func load(lock client, connections int, duration time.Duration) []any {
	end := time.Now().Add(duration)
	var completed atomic.Int64
	var callers sync.WaitGroup

	for connection := range connections {
		callers.Go(func() {
			for {
				lock(connection, freshKey())()
				if time.Now().After(end) {
					return
				}
				completed.Add(1)
			}
		})
	}
	callers.Wait()
	return []any{completed.Load()}
}

// bursts times the cycles of callers that arrive together. The client must pool its connections.
func bursts(lock client, size int, duration time.Duration) []any {
	var times []time.Duration
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(burstPause) {
		burst := make([]time.Duration, size)
		start := time.Now()
		var callers sync.WaitGroup
		for caller := range burst {
			callers.Go(func() {
				lock(0, freshKey())()
				burst[caller] = time.Since(start)
			})
		}
		callers.Wait()
		times = append(times, burst...)
	}

	slices.Sort(times)
	return []any{len(times), times[len(times)*99/100].Seconds() * 1000}
}

// handover passes a key back and forth, and measures from the start of a release to the next grant.
func handover(holder, waiter client, duration time.Duration) []any {
	key := freshKey()
	release := holder(0, key)

	var times []time.Duration
	for end := time.Now().Add(duration); len(times) == 0 || time.Now().Before(end); {
		var grantedAt time.Time
		granted := make(chan func())
		go func() {
			next := waiter(0, key)
			grantedAt = time.Now()
			granted <- next
		}()

		time.Sleep(queueDelay)
		releasedAt := time.Now()
		release()
		release = <-granted

		times = append(times, grantedAt.Sub(releasedAt))
		holder, waiter = waiter, holder
	}
	release()
	return []any{len(times), medianMicros(times)}
}

// contend lets all pods compete for one key. Each starts its next acquire right after its release.
func contend(pods []client, holdTime, duration time.Duration) []any {
	key := freshKey()
	start := time.Now()
	var callers sync.WaitGroup
	var inside sync.Mutex
	var waits []time.Duration

	for _, lock := range pods {
		callers.Go(func() {
			for time.Since(start) < duration {
				requestedAt := time.Now()
				release := lock(0, key)
				if !inside.TryLock() {
					log.Fatal("the key has two holders")
				}

				waits = append(waits, time.Since(requestedAt))
				time.Sleep(holdTime)
				inside.Unlock()
				release()
			}
		})
	}
	callers.Wait()
	return []any{len(waits), time.Since(start).Seconds(), slices.Max(waits).Milliseconds()}
}
