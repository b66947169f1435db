// Uses a broker through the client that OpenAPI Generator has written to ./millpond.
//
// usage: go run . URL
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"

	api "./millpond"
)

const (
	topic        = "orders"
	subscription = "billing"
	monthMs      = 30 * 24 * 3600 * 1000
	terabyte     = 1 << 40
)

var ctx = context.Background()

func main() {
	config := api.NewConfiguration()
	config.Servers = api.ServerConfigurations{{URL: os.Args[1]}}
	client := api.NewAPIClient(config)
	create(client)
	consume(client)
	read(client)
	purge(client)
}

// Sends and reads numbers that need more than 32 bits, and omits a body.
func create(client *api.APIClient) {
	settings := api.TopicSettings{}
	settings.SetRetentionMs(monthMs)
	settings.SetMaxBytes(api.DeclaredTopicMaxBytes{Int64: api.PtrInt64(terabyte)})
	created := ok(client.TopicsAPI.CreateTopic(ctx, topic).TopicSettings(settings).Execute())
	equal(created.Config.GetRetentionMs(), monthMs)
	equal(created.Config.GetMaxBytes(), terabyte)
	equal(ok(client.SubscriptionsAPI.CreateSubscription(ctx, topic, subscription).Execute()).Created, true)

	change := api.SubscriptionSettings{}
	change.SetLeaseMs(60_000)
	update := client.SubscriptionsAPI.UpdateSubscription(ctx, topic, subscription).SubscriptionSettings(change)
	equal(ok(update.Preview(true).Execute()).UpdatePreview != nil, true)
	equal(ok(update.Execute()).UpdatedSubscription.Config.GetLeaseMs(), 60_000)
}

// Acknowledges one message, and rejects another.
func consume(client *api.APIClient) {
	first := api.NewMessage{Payload: "first", HeaderList: []api.NewHeader{header("a", "1"), header("a", "2")}}
	batch := []api.NewMessage{first, {Payload: map[string]int{"order": 2}}}
	ok(client.MessagesAPI.PublishBatch(ctx, topic).NewMessage(batch).Execute())

	take := client.MessagesAPI.Take(ctx, topic, subscription)
	acked, rejected := ok(take.Execute()).Messages[0], ok(take.Execute()).Messages[0]
	equal(acked.GetPayload(), "first")
	equal(acked.HeaderList[1].GetValue(), "2")
	equal(rejected.GetPayload(), `{"order":2}`)
	settlements := []api.Settlement{
		api.AckAsSettlement(api.NewAck("ack", acked.Receipt)),
		api.RejectAsSettlement(api.NewReject("reject", rejected.Receipt)),
	}
	equal(ok(client.MessagesAPI.Settle(ctx, topic, subscription).Settlement(settlements).Execute()).Settled, 2)
	equal(ok(client.EditsAPI.LookUpMessage(ctx).Id(acked.Id).Execute()).State, api.SUMMARY_STATE_SUCCEEDED)
}

// Reads responses of many kinds. The client refuses one that lacks a field or has an unknown one.
func read(client *api.APIClient) {
	schedule := api.NewSchedule{Topic: topic, Payload: "report"}
	schedule.SetCron("@yearly")
	ok(client.SchedulesAPI.CreateSchedule(ctx, "report").NewSchedule(schedule).Execute())
	ok(client.TokensAPI.CreateToken(ctx, "reader").NewToken(api.NewToken{Allow: []string{"read:*"}}).Execute())

	ok(client.BrokerAPI.Status(ctx).Execute())
	ok(client.BrokerAPI.Overview(ctx).Execute())
	ok(client.BrokerAPI.OverviewTopics(ctx).Execute())
	ok(client.BrokerAPI.Stats(ctx).Execute())
	ok(client.DeadLettersAPI.ShowDeadLetter(ctx, topic, subscription, 0).Execute())
	ok(client.DeadLettersAPI.GroupDeadLetters(ctx, topic, subscription).Execute())
	ok(client.MessagesAPI.Peek(ctx, topic).Execute())
	ok(client.SchedulesAPI.ListSchedules(ctx).Execute())
	ok(client.SubscriptionsAPI.ExplainMessage(ctx, topic, subscription, 1).Execute())
	ok(client.SubscriptionsAPI.ListFinished(ctx, topic, subscription).Execute())
	ok(client.SubscriptionsAPI.ListSubscriptions(ctx, topic).Execute())
	ok(client.SubscriptionsAPI.ShowSubscription(ctx, topic, subscription).Execute())
	ok(client.SubscriptionsAPI.SubscriptionActivity(ctx, topic, subscription).Execute())
	ok(client.TokensAPI.ListTokens(ctx).Execute())
	ok(client.TokensAPI.Whoami(ctx).Execute())
	ok(client.TopicsAPI.ListTopics(ctx).Execute())
}

// Purges the dead letter, which needs a body.
func purge(client *api.APIClient) {
	request := client.DeadLettersAPI.PurgeDeadLetters(ctx, topic, subscription)
	list := client.DeadLettersAPI.ListDeadLetters(ctx, topic, subscription)
	_, response, _ := request.Execute()
	equal(response.StatusCode, http.StatusBadRequest)
	equal(ok(list.Execute())[0].Reason, api.REJECTED)
	ok(request.DeadLetterFilter(api.DeadLetterFilter{}).Execute())
	equal(len(ok(list.Execute())), 0)
}

func header(name, value string) api.NewHeader {
	header := api.NewHeader{Name: name}
	header.SetValue(api.DeclaredScheduleHeadersValue{String: &value})
	return header
}

func ok[T any](value T, _ *http.Response, err error) T {
	if failure, isOfAPI := err.(*api.GenericOpenAPIError); isOfAPI {
		panic(fmt.Sprintf("%v: %s", err, failure.Body()))
	} else if err != nil {
		panic(err)
	}
	return value
}

func equal[T comparable](found, expected T) {
	if found != expected {
		panic(fmt.Sprintf("found %v, but expected %v", found, expected))
	}
}
