# Uses Sidekiq step by step.
require "sidekiq"
require "sidekiq/api"
require "sidekiq/cli"
require "sidekiq/launcher"

Sidekiq.logger = Logger.new($stderr)
Sidekiq.redis = {url: ENV.fetch("REDIS_URL")}
STARTED = Queue.new
FINISH = Queue.new

class Work
  include Sidekiq::Worker

  def perform
    STARTED << true
    raise "it failed" if FINISH.pop == :fail
  end
end

def expect(jobs, step)
  puts "#{jobs} #{step}"
  $stdout.flush
  $stdin.gets
end

def push(options = {})
  %w[mail video].each { |queue| Sidekiq::Client.push({"class" => Work, "queue" => queue, "args" => []}.merge(options)) }
end

push("at" => Time.now.to_f + 3600)
expect(0, "a job is scheduled for later")
2.times { push }
expect(2, "two jobs wait")

# Without its poller, the process leaves due jobs where they are.
launcher = Sidekiq::Launcher.new(Sidekiq.options.merge(queues: %w[mail video], concurrency: 4))
launcher.manager.start
4.times { STARTED.pop }
launcher.send(:heartbeat)
expect(2, "jobs of two queues run")

4.times { FINISH << :fail }
Thread.pass until Sidekiq::Processor::WORKER_STATE.size.zero?
launcher.send(:heartbeat)
expect(0, "the failed jobs are retried later")

Sidekiq::RetrySet.new.to_a.each { |job| job.reschedule(Time.now - 1) }
expect(2, "the retries are due")
push("at" => Time.now.to_f)
expect(3, "a scheduled job is due")
exit!(0)
