module github.com/pawl-dev/pawl/clients/go/examples

go 1.24

require (
	github.com/go-co-op/gocron/v2 v2.23.2
	github.com/google/uuid v1.6.0
	github.com/pawl-dev/pawl/clients/go v0.0.0
	github.com/robfig/cron/v3 v3.0.1
)

require github.com/jonboulle/clockwork v0.5.0 // indirect

replace github.com/pawl-dev/pawl/clients/go => ../
