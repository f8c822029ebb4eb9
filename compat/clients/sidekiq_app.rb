# Sidekiq with its default settings. Usage: sidekiq_app.rb check PORT, or produce|work for compat/jobs.
# The `sidekiq` command loads this file too, for its job classes.

require 'sidekiq'
require 'sidekiq/api'
require 'tempfile'

WAIT_SECONDS = 60
IS_MAIN = $PROGRAM_NAME == __FILE__

ENV['JOBS_PORT'] = ARGV[1] if IS_MAIN && ARGV[0] == 'check'
ENV['REDIS_URL'] = "redis://127.0.0.1:#{ENV.fetch('JOBS_PORT')}/#{ENV.fetch('JOBS_DATABASE', 0)}"
Redis.silence_deprecations = true
if ENV['JOBS_SENTINELS']
  sentinels = ENV['JOBS_SENTINELS'].split(',').map { |port| { host: '127.0.0.1', port: port.to_i } }
  Sidekiq.redis = { url: "redis://any-name/#{ENV.fetch('JOBS_DATABASE')}", sentinels: sentinels, role: :master }
end
# By default the first poll for scheduled jobs comes after ten seconds or more.
Sidekiq.options[:poll_interval_average] = 0.2

def log(event, number)
  File.write(ENV.fetch('JOBS_LOG'), "#{event} #{number}\n", mode: 'a')
end

class LoggedJob
  include Sidekiq::Job

  def perform(number) = log('done', number)
end

class FailingJob
  include Sidekiq::Job

  def perform = raise('as it should')
end

def worker_command(threads) = ['sidekiq', '--require', File.expand_path(__FILE__), '--concurrency', threads.to_s]

def eventually(wanted)
  deadline = Time.now + WAIT_SECONDS
  until (seen = yield) == wanted
    raise "#{seen.inspect} instead of #{wanted.inspect} after #{WAIT_SECONDS} s" if Time.now > deadline

    sleep 0.05
  end
end

def done = File.readlines(ENV.fetch('JOBS_LOG')).map { |line| line.split.last.to_i }.sort

CHECKS = {
  'jobs are done once each, singly and in bulk' => lambda {
    10.times { |number| LoggedJob.perform_async(number) }
    LoggedJob.perform_bulk((10...50).map { |number| [number] })
    eventually((0...50).to_a) { done }
  },
  'a scheduled job is done' => lambda {
    LoggedJob.perform_in(0.3, 50)
    eventually([true, 0]) { [done.include?(50), Sidekiq::ScheduledSet.new.size] }
  },
  'a failed job waits for its retry, and can be moved to the dead set' => lambda {
    FailingJob.perform_async
    eventually(1) { Sidekiq::RetrySet.new.size }
    Sidekiq::RetrySet.new.kill_all
    eventually([0, 1]) { [Sidekiq::RetrySet.new.size, Sidekiq::DeadSet.new.size] }
  },
  'the API shows the worker and clears a queue' => lambda {
    LoggedJob.set(queue: 'unserved').perform_async(51)
    eventually([1, 1]) { Sidekiq::Stats.new.then { |stats| [stats.processes_size, stats.enqueued] } }
    Sidekiq::Queue.new('unserved').clear
    eventually(0) { Sidekiq::Stats.new.enqueued }
  }
}.freeze

# Prints one line per check, as compat/run counts them, and returns whether it passed.
def run_check(name, check)
  check.call
  puts "pass #{name}"
  true
rescue StandardError => e
  puts "fail #{name}: #{e.message.gsub("\n", '\n')}"
  false
end

def check
  jobs, output = Tempfile.new, Tempfile.new
  ENV['JOBS_LOG'] = jobs.path
  Sidekiq.redis(&:flushdb)
  worker = spawn(*worker_command(3), %i[out err] => output.path)
  has_passed = CHECKS.map { |name, check| run_check(name, check) }.all?
  warn output.read.lines.last(20).join unless has_passed
  has_passed
ensure
  Process.kill('KILL', worker) && Process.wait(worker) if worker
end

def produce
  $stdin.each_line do |line|
    LoggedJob.perform_async(line.to_i)
    log('queued', line.to_i)
  rescue Redis::BaseError => e
    warn e.message
  end
end

if IS_MAIN
  case ARGV[0]
  when 'check' then exit(check)
  when 'produce' then produce
  when 'work' then exec(*worker_command(1))
  else abort 'usage: sidekiq_app.rb check PORT | produce | work'
  end
end
