package oncejob

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"
	"github.com/robfig/cron/v3"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestOneReplicaTakesOverAFailedRunAndTheThirdSkipsIt(t *testing.T) {
	const replicas = 3
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(new(pawl.MemorySidecar)))
	must(t, err)

	// The race detector reports it if the lock does not guard this variable.
	var runs []time.Time
	work := func(_ context.Context, _ *pawl.Lease, scheduledAt time.Time) error {
		if runs = append(runs, scheduledAt); len(runs) == 1 {
			return errors.New("boom")
		}
		return nil
	}

	ended := make(chan struct{}, replicas)
	listeners := gocron.WithEventListeners(
		gocron.AfterJobRuns(func(uuid.UUID, string) { ended <- struct{}{} }),
		gocron.AfterJobRunsWithError(func(uuid.UUID, string, error) { ended <- struct{}{} }),
	)

	// Each replica has another time zone.
	due := time.Now().UTC().Add(3 * time.Second).Truncate(time.Second)
	for replica := range replicas {
		scheduler, err := gocron.NewScheduler(gocron.WithLocation(time.FixedZone("", replica*3600)))
		must(t, err)
		defer scheduler.Shutdown()

		_, err = Add(scheduler, locks, "report", due.Format("5 4 15 * * *"), work, listeners)
		must(t, err)
		scheduler.Start()
	}

	for range replicas {
		select {
		case <-ended:
		case <-time.After(30 * time.Second):
			t.Fatal("a replica has not started the job")
		}
	}
	if len(runs) != 2 || !runs[0].Equal(due) || !runs[1].Equal(due) {
		t.Errorf("got the runs %v, want two of %v", runs, due)
	}
}

func TestAJobOfEverySecondIsNeverRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locks, err := pawl.NewClient(pawl.WithMemorySidecar(new(pawl.MemorySidecar)))
		must(t, err)
		scheduler, err := gocron.NewScheduler()
		must(t, err)
		defer scheduler.Shutdown()

		var runs atomic.Int32
		work := func(context.Context, *pawl.Lease, time.Time) error { runs.Add(1); return nil }
		_, err = Add(scheduler, locks, "poll", "* * * * * *", work)
		must(t, err)
		scheduler.Start()

		time.Sleep(300*time.Second + time.Second/2)
		if got := runs.Load(); got != 300 {
			t.Errorf("got %d runs in 300 s", got)
		}
	})
}

func TestEarlyAndLateStartsGetTheSameScheduledTime(t *testing.T) {
	due := time.Date(2027, 1, 30, 3, 0, 0, 0, time.UTC)
	parse := func(crontab string) cron.Schedule {
		schedule, err := parser.Parse("CRON_TZ=UTC " + crontab)
		must(t, err)
		return schedule
	}

	for _, crontab := range []string{"0 3 * * *", "*/10 * * * * *"} {
		for _, offset := range []time.Duration{-time.Millisecond, 0, 2500 * time.Millisecond} {
			if got, _ := nearestTime(parse(crontab), due.Add(offset)); !got.Equal(due) {
				t.Errorf("got %v for %q and the offset %v, want %v", got, crontab, offset, due)
			}
		}
	}

	if got, ok := nearestTime(parse("0 3 * * *"), due.Add(time.Hour)); ok {
		t.Errorf("got %v for a job that is not due", got)
	}
}
