"""The group "Consumers": consume, watch and manage subscriptions."""
