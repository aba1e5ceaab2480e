import HookDelivery
import Pusher

extension Shard {
    func notifyPusherWebhook(_ event: WebhookEvent) { hooks.post(event) }
}
