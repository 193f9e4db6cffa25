package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// withGoClient uses Pawl's Go client, with the sidecar at this URL.
func withGoClient(url string) cycle {
	locks, err := pawl.NewClient(pawl.WithURL(url))
	if err != nil {
		log.Fatal(err)
	}
	return func(_ int, key string, work func()) error {
		lease, err := locks.Lock(context.Background(), key)
		if err != nil {
			return err
		}
		work()
		return lease.Release()
	}
}

// A pacer runs the cycles of several clients in one process, each on a fresh key.
type pacer struct {
	clients map[string]cycle
	nextKey int
}

func newPacer(sidecarURL, redisAddress string) *pacer {
	return &pacer{clients: map[string]cycle{
		"pawl":    withGoClient(sidecarURL),
		"redsync": withRedsync(redisAddress),
	}}
}

// run answers `paced CLIENT CYCLES THINK_MICROSECONDS`. The answer has the median time in
// microseconds that a cycle made its caller wait, which excludes the think time before it.
func (p *pacer) run(words []string) string {
	cycle, ok := p.clients[words[1]]
	if !ok {
		log.Fatal("no such client: ", words[1])
	}
	waits := make([]time.Duration, number(words[2]))
	thinkTime := time.Duration(number(words[3])) * time.Microsecond

	for i := range waits {
		key := fmt.Sprintf("paced/%d/%d", os.Getpid(), p.nextKey)
		p.nextKey++
		time.Sleep(thinkTime)

		start := time.Now()
		if err := cycle(0, key, func() {}); err != nil {
			log.Fatal(err)
		}
		waits[i] = time.Since(start)
	}

	slices.Sort(waits)
	return fmt.Sprint("done ", waits[len(waits)/2].Microseconds())
}
