# Retries and fallbacks are on at every level, and the hook must turn them off.
model_list:
  - model_name: gpt-4.1
    litellm_params:
      model: openai/gpt-4.1
      num_retries: 2
      max_retries: 2
      allowed_openai_params: [reasoning_effort]
  - model_name: unpriced
    litellm_params:
      model: openai/unpriced
  - model_name: own
    litellm_params:
      model: openai/own
  # This alias costs more than its name suggests.
  - model_name: gpt-4.1-nano
    litellm_params:
      model: openai/gpt-4.1
  - model_name: with-pings
    litellm_params:
      model: openai/gpt-4.1
      keepalive_seconds: 300
router_settings:
  num_retries: 2
  fallbacks: [{gpt-4.1: [unpriced]}]
litellm_settings:
  num_retries: 2
  callbacks: [plugins.hook, plugins.guardrail]
  cache: true
  cache_params: {type: local, mode: default_off}
  default_team_settings:
    - {team_id: logged, success_callback: [], turn_off_message_logging: true}
general_settings:
  custom_auth: plugins.authenticate
