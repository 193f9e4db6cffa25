// Package oncejob runs each scheduled time of a gocron job once, however many replicas schedule it.
//
//	job, err := oncejob.Add(scheduler, locks, "report", "0 3 * * *", report)
//
// It does not implement gocron.Locker. A locker learns neither the scheduled time nor whether the
// job succeeded, and cannot cancel the job when the lock is lost.
package oncejob

import (
	"context"
	"fmt"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/robfig/cron/v3"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// grace is how far from its scheduled time gocron may start a job.
const grace = time.Minute

// keep is the longest that a caller can set. Without it, Pawl refuses a job that runs every second,
// because its key remembers only the last 256 runs.
const keep = 400 * 24 * time.Hour

// parser refuses "@every", whose times depend on when a replica started.
var parser = cron.NewParser(
	cron.SecondOptional | cron.Minute | cron.Hour | cron.Dom | cron.Month | cron.Dow)

// Work is a job. Its context is canceled when the lock is lost, and when the scheduler shuts down.
type Work func(ctx context.Context, lease *pawl.Lease, scheduledAt time.Time) error

// Add schedules work for the times of a crontab in UTC. If the work fails in one replica, the next
// one runs it. Use gocron.AfterJobRunsWithError to see the errors.
func Add(
	scheduler gocron.Scheduler, locks *pawl.Client, key, crontab string, work Work,
	options ...gocron.JobOption,
) (gocron.Job, error) {
	crontab = "CRON_TZ=UTC " + crontab
	schedule, err := parser.Parse(crontab)
	if err != nil {
		return nil, err
	}

	task := gocron.NewTask(func(ctx context.Context) error {
		// gocron does not tell a job its scheduled time. The current time would not do as the name
		// of the run, because it differs between replicas.
		scheduledAt, ok := nearestTime(schedule, time.Now().UTC())
		if !ok {
			return fmt.Errorf("the job %s is not due within %v of now", key, grace)
		}

		_, err := locks.Once(ctx, key, func(ctx context.Context, lease *pawl.Lease) error {
			return work(ctx, lease, scheduledAt)
		}, pawl.Occurrence(scheduledAt.Format(time.RFC3339)), pawl.Keep(keep))
		return err
	})

	options = append([]gocron.JobOption{gocron.WithName(key)}, options...)
	return scheduler.NewJob(gocron.CronJob(crontab, true), task, options...)
}

// nearestTime returns the scheduled time that is nearest to now. That can be in the future, because
// a timer fires early if the wall clock is adjusted.
func nearestTime(schedule cron.Schedule, now time.Time) (nearest time.Time, ok bool) {
	at := schedule.Next(now.Add(-grace))
	for distance := grace; at.Sub(now).Abs() < distance; at = schedule.Next(at) {
		nearest, ok, distance = at, true, at.Sub(now).Abs()
	}
	return nearest, ok
}
